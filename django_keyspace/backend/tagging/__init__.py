"""Tags of cached values.

The public functions are in ``django_keyspace.tags``, the stored form in ``store/records/tag_records.py``.
"""

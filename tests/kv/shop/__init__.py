"""A site with the admin, REST framework and django-filter. ``test_tools.py`` runs its ``cases.py`` in another process."""

"""The public names of the cache."""

from django_keyspace.backend.methods.django_redis import REPLACED


def public_names(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")} - REPLACED.keys()


NOT_OPERATIONS = {"make_key", "make_and_validate_key", "validate_key", "get_backend_timeout", "cull_num"}

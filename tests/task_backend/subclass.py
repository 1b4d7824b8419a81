from django_keyspace.task_backend import KeyspaceBackend


class ShopBackend(KeyspaceBackend):
    """A site's own backend."""

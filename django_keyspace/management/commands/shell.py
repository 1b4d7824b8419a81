"""``manage.py shell``, which also imports key-value models."""

from django_keyspace.backend.aliases import defined_models
from django_keyspace.management.shadowing import shadowed


class Command(shadowed("shell")):  # type: ignore[misc]
    """If two models have the same name, the ORM's is imported."""

    def get_auto_imports(self) -> list[str] | None:
        """Return the paths to import; None if a subclass has turned automatic imports off."""
        paths: list[str] | None = super().get_auto_imports()
        if paths is None:
            return None
        paths = [path for path in paths if path != "django_keyspace.models.Store"]  # it would shadow a site's Store
        # A later import replaces an earlier one of the same name, so the ORM's models come last.
        return [f"{model.__module__}.{model.__name__}" for model in reversed(defined_models())] + paths

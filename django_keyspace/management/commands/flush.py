"""``manage.py flush``, which names the key-value models that it does not empty."""

from typing import Any

from django_keyspace.backend.aliases import defined_models
from django_keyspace.management.shadowing import shadowed


class Command(shadowed("flush")):  # type: ignore[misc]
    """Deletes the same data as without this app."""

    def handle(self, *args: Any, **options: Any) -> Any:
        """Warn before the confirmation, then flush."""
        if options["verbosity"] and (labels := [model._meta.label for model in defined_models()]):
            self.stderr.write(
                f"flush keeps the objects of the key-value models {', '.join(labels)}. Ids that they hold may come to mean "
                "other rows. Delete them with Model.objects.all().delete().",
                self.style.WARNING,
            )
        return super().handle(*args, **options)

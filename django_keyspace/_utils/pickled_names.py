"""Finds modules by the former paths that stored pickles name.

When a module moves, update the entries that lead to it. Add an entry only if pickles name its classes.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    from importlib.abc import Loader

PACKAGES: Final = frozenset({"backend.kyoto", "backend.models"})
"""Folders that are gone."""
MODULES: Final = {
    "backend.kyoto.errors": "kyoto.errors",
    "backend.models.access": "kv.records",
    "backend.models.aggregates": "kv.aggregates",
    "backend.models.cursor": "kv.queries.scan_warning",
    "backend.models.errors": "kv.errors",
    "backend.models.expressions": "kv.expressions",
    "backend.models.lookups": "kv.queries.lookups",
    "backend.models.manager": "kv.manager",
    "backend.models.options": "kv.meta_options",
    "backend.models.query": "kv.queryset",
    "kv.cursor": "kv.queries.scan_warning",
    "kv.lookups": "kv.queries.lookups",
    "status": "operations.status_codes",
    "status_codes": "operations.status_codes",
}
"""Today's module for each former one. Both names give the same module object."""
_ROOT: Final = "django_keyspace."


class PickledNames:
    """The last finder on ``sys.meta_path``, so it is only asked for modules that do not exist.

    It has the methods of a finder and a loader without their base classes, which would add a tenth to this package's
    import time.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec for a former name, and None for any other."""
        name = fullname.removeprefix(_ROOT)
        if name == fullname or (name not in MODULES and name not in PACKAGES):
            return None
        return ModuleSpec(fullname, cast("Loader", self), is_package=name in PACKAGES)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        """Return today's module, or None for an empty package."""
        name = MODULES.get(spec.name.removeprefix(_ROOT))
        if name is None:
            return None
        module = import_module(_ROOT + name)
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Give the module back its own spec, which the import system has replaced."""
        if module.__spec__ is not None and module.__spec__.loader_state is not None:
            module.__spec__ = module.__spec__.loader_state

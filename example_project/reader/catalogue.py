"""Which modules the site may show, found without importing any of them.

Rules: a module is shown only if Python's own finders find it in the standard library or in a folder of installed
packages, its name is an ordinary public one, and it is not known to act when it is imported. A name from a URL
is imported only after ``find_module`` has accepted it.
"""

import difflib
import importlib.metadata
import importlib.util
import os
import pkgutil
import pydoc
import re
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib.machinery import BuiltinImporter, ModuleSpec, PathFinder
from pathlib import Path

from django.core.cache import cache

from reader.topics import OTHER_TOPIC, TOPIC_OF, TOPICS

CATALOGUE_KEY = "catalogue"
INNER_NAMES_KEY = "catalogue:inner"
CATALOGUE_TIMEOUT_S = 600
MODULES_TAG = "modules"
"""The tag for values that depend on the installed modules. Fragments and pages that use the catalogue inherit it."""
NAME_LENGTH_MAX = 150
# No leading underscore in any part: this also keeps out __main__ modules, which run programs.
NAME_PATTERN = re.compile(r"[A-Za-z][A-Za-z0-9_]*(?:\.[A-Za-z][A-Za-z0-9_]*){0,7}\Z")
# These open a browser or a window, print, take over the terminal, or run test programs when they are imported.
NOT_SHOWN_TOP = frozenset(
    {"antigravity", "this", "idlelib", "turtle", "turtledemo", "tkinter", "lib2to3"}
    | {"test", "tests", "conftest", "setup", "manage"}
)
NOT_SHOWN_PART = frozenset({"tests", "idle_test", "conftest"})
ALIASES = {"os.path": os.path.__name__, "collections.abc": "_collections_abc"}
"""Names that can be imported although no file has them, each with the module that it stands for."""
THIS_PYTHON = f"Python {sys.version_info.major}.{sys.version_info.minor}"
THIS_PROJECT = "django_keyspace"


@dataclass(frozen=True, slots=True)
class Module:
    """One line of the module list."""

    name: str
    synopsis: str
    group: str
    origin: str


def name_is_allowed(name: str) -> bool:
    """Say whether ``name`` has the form of a module that may be shown. It may still not exist."""
    if len(name) > NAME_LENGTH_MAX or NAME_PATTERN.match(name) is None:
        return False
    parts = name.split(".")
    return parts[0] not in NOT_SHOWN_TOP and not NOT_SHOWN_PART.intersection(parts)


def find_module(name: str) -> ModuleSpec | None:
    """Return the spec of a module that may be shown, or None. Imports nothing, not even the parent packages."""
    if not name_is_allowed(name):
        return None
    if name in ALIASES:
        return _find_top(ALIASES[name])
    top, *rest = name.split(".")
    spec = _find_top(top)
    for position in range(1, len(rest) + 1):
        if spec is None or spec.submodule_search_locations is None:
            return None
        partial_name = ".".join([top, *rest[:position]])
        spec = PathFinder.find_spec(partial_name, list(spec.submodule_search_locations))
    return spec


def submodules(name: str, spec: ModuleSpec) -> list[str]:
    """Return the full names of the modules directly inside a package, in order; nothing for a plain module."""
    found = pkgutil.iter_modules(list(spec.submodule_search_locations or []))
    names = (f"{name}.{info.name}" for info in found)
    return sorted(child for child in names if name_is_allowed(child))


def closest_inner_module(package: str, parts: list[str]) -> str:
    """Follow misspelled parts down from a package, as far as they resemble modules: "os" and ["pth"] give "os.path"."""
    name = package
    for part in parts:
        spec = find_module(name)
        children = submodules(name, spec) if spec else []
        children += [alias for alias in ALIASES if alias.rpartition(".")[0] == name]
        child_by_part = {child.rpartition(".")[2].lower(): child for child in children}
        matches = difflib.get_close_matches(part.lower(), child_by_part, n=1, cutoff=0.7)
        if not matches:
            break
        name = child_by_part[matches[0]]
    return name


def all_modules() -> list[Module]:
    """Return every top-level module that the site shows, from the cache when it is there."""
    return cache.get_or_set(CATALOGUE_KEY, _scan, CATALOGUE_TIMEOUT_S, tags=MODULES_TAG) or []


def all_inner_names() -> list[str]:
    """Return the full name of every module inside a package, from the cache when it is there."""
    return cache.get_or_set(INNER_NAMES_KEY, _scan_packages, CATALOGUE_TIMEOUT_S, tags=MODULES_TAG) or []


def search(modules: list[Module], inner_names: list[str], text: str) -> list[Module]:
    """Return the modules that match a text, the best first.

    A top-level module matches if its name or synopsis holds the text. A module inside a package matches by the last parts
    of its name, so ``mock`` finds ``unittest.mock``.
    """
    wanted = text.casefold()

    def rank(module: Module) -> tuple[bool, ...]:
        name = module.name.casefold()
        is_standard = module.name.partition(".")[0] in sys.stdlib_module_names
        is_inner = "." in name
        return not name.startswith(wanted), not (is_inner and is_standard), wanted not in name, is_inner

    hits = [module for module in modules if wanted in f"{module.name}\n{module.synopsis}".casefold()]
    for name in inner_names:
        if f".{name}".casefold().endswith(f".{wanted}") and (spec := find_module(name)):
            hits.append(Module(name=name, synopsis=_synopsis(spec), group="", origin=""))
    return sorted(hits, key=lambda module: (rank(module), module.name.casefold()))


def grouped(modules: list[Module]) -> list[tuple[str, list[Module]]]:
    """Return (group, its modules) pairs: topics of the standard library first, then installed packages."""
    groups: dict[str, list[Module]] = {topic: [] for topic in (*TOPICS, OTHER_TOPIC)}
    for module in modules:
        groups.setdefault(module.group, []).append(module)
    return [(group, members) for group, members in groups.items() if members]


def _scan_packages() -> list[str]:
    """List the modules inside the packages, at any depth."""
    names = set(ALIASES)
    for module in all_modules():
        if spec := find_module(module.name):
            names.update(_walk_package(module.name, spec.submodule_search_locations or []))
    return sorted(names)


def _walk_package(package: str, folders: Iterable[str]) -> Iterator[str]:
    """Yield the names below a package. ``pkgutil.walk_packages`` would import the packages on its way."""
    for folder in folders:
        for info in pkgutil.iter_modules([folder]):
            name = f"{package}.{info.name}"
            if name_is_allowed(name):
                yield name
                if info.ispkg:
                    yield from _walk_package(name, [os.path.join(folder, info.name)])


def _scan() -> list[Module]:
    """Scan the standard library and the installed packages."""
    owners = importlib.metadata.packages_distributions()
    names = {info.name for info in pkgutil.iter_modules(_package_folders())} | {THIS_PROJECT}
    modules = []
    for name in sorted(names | sys.stdlib_module_names, key=str.casefold):
        spec = find_module(name)
        if spec is None:
            continue
        is_standard = name in sys.stdlib_module_names
        modules.append(
            Module(
                name=name,
                synopsis=_synopsis(spec),
                group=TOPIC_OF.get(name, OTHER_TOPIC) if is_standard else "Installed packages",
                origin=THIS_PYTHON if is_standard else _release(owners, name),
            )
        )
    return modules


def _find_top(name: str) -> ModuleSpec | None:
    if name in sys.stdlib_module_names:
        return BuiltinImporter.find_spec(name) or PathFinder.find_spec(name, _standard_folders())
    if name == THIS_PROJECT:
        return PathFinder.find_spec(name) or importlib.util.find_spec(name)
    return PathFinder.find_spec(name, _package_folders())


def _standard_folders() -> list[str]:
    library = sysconfig.get_path("stdlib")
    return [library, sysconfig.get_path("platstdlib"), str(Path(library) / "lib-dynload")]


def _package_folders() -> list[str]:
    """Folders of installed packages that are on the import path; the site's own code is in none of them."""
    of_this_python = {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}
    known = {*site.getsitepackages(), site.getusersitepackages(), *of_this_python}
    return [folder for folder in sys.path if folder in known]


def _synopsis(spec: ModuleSpec) -> str:
    """Return the first line of the module's documentation, read from its source."""
    if not spec.has_location or not (spec.origin or "").endswith(".py"):
        return ""
    try:
        with open(str(spec.origin), encoding="utf-8", errors="replace") as source:
            return (pydoc.source_synopsis(source) or "").strip()[:200]
    except OSError:
        return ""


def _release(owners: Mapping[str, list[str]], name: str) -> str:
    """Return "distribution version" of a top-level module, or an empty string if no distribution provides it."""
    distributions = sorted(set(owners.get(name, [])))
    try:
        return ", ".join(f"{dist} {importlib.metadata.version(dist)}" for dist in distributions)
    except importlib.metadata.PackageNotFoundError:
        return ", ".join(distributions)

"""Generates the pages under docs/reference/ from signatures, docstrings and the commands' parsers.

The result is MyST with directives of Sphinx's Python domain. This module needs a configured Django, but not Sphinx, so the
tests can check that nothing is missing.
"""

from __future__ import annotations

import argparse
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.management import find_commands, load_command_class
from django.core.management.base import BaseCommand

import django_keyspace
from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.collections.methods import CollectionMethods
from django_keyspace.status_codes import Status

PACKAGE = django_keyspace.__name__
MARKER = re.compile(r"<!-- generated -->\n.*", flags=re.DOTALL)
"""In a page of the reference, the generated text replaces this marker and the note that follows it."""

INTERNAL = {
    "Model": {"key_bytes"},
    "QuerySet": {"query", "resolve_expression"},
    "Manager": {"contribute_to_class"},
    "RunningNode": {"launch", "await_ready", "ask_to_stop", "end"},
    "RunningCluster": {"ask"},
}
"""Members that have no underscore but are not for sites. Listing them would promise to keep them."""

RETURNED = {"Atomic", "Batch", "Cursor", "Lock", "Reply", "Result", "RunningCluster", "RunningNode"}
"""Classes whose objects a site gets from a call. Their constructors are internal."""


@dataclass
class Entry:
    """A class, function, method or constant. ``path`` is its name below the package, such as ``kv.Model.save``."""

    path: str
    value: Any
    twin: Any = None
    note: str = ""
    members: list[Entry] = field(default_factory=list)


Part = str | Entry
"""A piece of Markdown, or an entry."""


# --- What is listed ---------------------------------------------------------------------------------------------------


def members_of(path: str, cls: type, names: Iterable[str]) -> list[Entry]:
    """Return entries for some members of a class. Each has its async twin, which gets no entry of its own."""
    names = list(names)
    twins = {name: getattr(cls, f"a{name}", None) for name in names}
    return [
        Entry(f"{path}.{name}", inspect.getattr_static(cls, name), twins[name])
        for name in names
        if not (name.startswith("a") and name[1:] in twins)
    ]


def own_members(cls: type) -> list[str]:
    """Return the public methods and properties that this package defines for a class."""
    found = []
    for name in dir(cls):
        if name.startswith("_") or name in INTERNAL.get(cls.__name__, ()):
            continue
        member = inspect.getattr_static(cls, name)
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        if inspect.isfunction(function) and function.__module__.startswith(PACKAGE):
            found.append(name)
    return found


def entry(path: str, *, beyond: type | None = None) -> Entry:
    """Return the entry of a module's name. A class gets its members, except those that ``beyond`` has too."""
    module_name, _, name = path.rpartition(".")
    module = import_module(f"{PACKAGE}.{module_name}")
    value = getattr(module, name)
    if not isinstance(value, type):
        return Entry(path, value, getattr(module, f"a{name}", None))
    names = [name for name in own_members(value) if beyond is None or not hasattr(beyond, name)]
    return Entry(path, value, members=members_of(path, value, names))


def exports(module: str, *, without: Iterable[str] = ()) -> list[Entry]:
    """Return entries for a module's ``__all__``: functions, then classes, errors and constants."""
    names = import_module(f"{PACKAGE}.{module}").__all__
    left_out = {*without, *(f"a{name}" for name in names)}
    entries = [entry(f"{module}.{name}") for name in names if name not in left_out]
    return sorted(entries, key=lambda each: ("function", "class", "exception", "data").index(kind_of(each.value)))


def tiers() -> Iterator[tuple[str, list[tuple[str, str]]]]:
    """Yield the sections of docs/cache.md that list methods: the heading, and each method with the one to prefer, if any."""
    page = Path(__file__).with_name("cache.md").read_text(encoding="utf-8")
    for section in page.split("\n## ")[1:]:
        methods = []
        for second, body in re.findall(r"^\| Method \| (.+?) \|.*\n((?:\|.*\n)+)", section, flags=re.MULTILINE):
            for names, advice in re.findall(r"^\| (.+?) \| (.+?) \|", body, flags=re.MULTILINE):
                preferred = advice if second == "Prefer" else ""
                methods += [(name, preferred) for name in re.findall(r"`(\w+)", names)]
        if methods:
            yield section.partition("\n")[0], methods


def cache_page() -> Iterator[Part]:
    path = "backend.KeyspaceCache"
    yield Entry(path, KeyspaceCache)
    for heading, methods in tiers():
        yield f"## {heading}"
        for name, preferred in methods:
            (method,) = members_of(path, KeyspaceCache, [name])
            if preferred and "Prefer :meth:" not in method.value.__doc__:  # some names share a method and its docstring
                method.note = f"Prefer :meth:`{re.findall(r'[a-z_]+', preferred)[0]}`."
            yield method
    yield "## Properties"
    yield from members_of(path, KeyspaceCache, ["last_status", "last_read"])
    yield "## Blocks, locks and memoized functions"
    yield (batch := entry("backend.batch.Batch"))
    yield entry("backend.batch.Atomic", beyond=batch.value)
    yield from map(entry, ["backend.batch.Reply", "backend.locks.Lock", "backend.memoize.Memoized"])
    yield "## Helpers"
    yield f"These are in `{PACKAGE}.cache`, `.client.consistency`, `.middleware` and `.prometheus`."
    yield from map(
        entry,
        [
            "cache.get_cache",
            "client.consistency.session",
            "client.consistency.LastRead",
            "middleware.SessionTokenMiddleware",
        ],
    )
    yield Entry("prometheus.StoreCollector", import_module(f"{PACKAGE}.prometheus").StoreCollector)


def django_redis_page() -> Iterator[Part]:
    path = "backend.DjangoRedisCache"
    names = [name for name in own_members(DjangoRedisCache) if name in vars(DjangoRedisCache)]
    yield Entry(path, DjangoRedisCache, members=members_of(path, DjangoRedisCache, names))


def collections_page() -> Iterator[Part]:
    methods = members_of("backend.KeyspaceCache", KeyspaceCache, own_members(CollectionMethods))
    for heading, initials in {"Hashes": "h", "Sets": "s", "Sorted sets": "z", "Lists": "lr"}.items():
        yield f"## {heading}"
        yield from (method for method in methods if method.path.rpartition(".")[2][0] in initials)


def models_page() -> Iterator[Part]:
    from django.contrib.admin import ModelAdmin

    yield "## Objects"
    yield entry("kv.Model")
    yield "## Queries"
    yield (query_set := entry("kv.QuerySet"))
    yield entry("kv.Manager", beyond=query_set.value)
    yield "## Forms and the admin"
    form = entry("kv.ModelForm")
    yield Entry(form.path, form.value, members=members_of(form.path, form.value, ["save", "on_top_of_stored"]))
    yield entry("kv.modelform_factory")
    yield entry("kv.ModelAdmin", beyond=ModelAdmin)
    yield "## Expressions, errors and signals"
    for other in exports(
        "kv", without=["Model", "QuerySet", "Manager", "ModelForm", "modelform_factory", "ModelAdmin"]
    ):
        yield Entry(other.path, other.value)


def testing_page() -> Iterator[Part]:
    yield "## Nodes and temporary stores"
    yield from exports("testing")
    yield "## Django's test runner"
    yield f"These are in `{PACKAGE}.testing.runner`."
    for name in ("KeyspaceTestRunner", "IsolatedCachesMixin"):
        yield Entry(f"testing.runner.{name}", entry(f"testing.runner.{name}").value)
    yield "## Fixtures of pytest"
    yield from fixtures()


def fixtures() -> Iterator[Part]:
    """The plugin imports pytest, which building the site does not need, so this reads its source."""
    source = Path(django_keyspace.__file__).with_name("pytest_plugin.py").read_text(encoding="utf-8")
    for name, text in re.findall(r'@pytest\.fixture.*\ndef ([a-z]\w+)\(.*\n +"""(.+)"""', source):
        yield f"- `{name}`: {text}"


def clients_page() -> Iterator[Part]:
    yield "## Keyspace"
    yield from map(entry, ["keyspace.Client", "keyspace.Result", "keyspace.str_status"])
    statuses = (f"`KEYSPACE_{status.name}` ({status.value})" for status in Status)
    yield f"The statuses are {', '.join(statuses)}."
    yield "## Kyoto Tycoon and Tokyo Tyrant"
    yield from exports("kyoto")


def errors_page() -> Iterator[Part]:
    exceptions = import_module(f"{PACKAGE}.exceptions")
    for name, value in vars(exceptions).items():
        if isinstance(value, type) and issubclass(value, exceptions.KeyspaceError) and not name.startswith("_"):
            yield Entry(f"exceptions.{name}", value)


# --- Commands ---------------------------------------------------------------------------------------------------------


def commands_page() -> Iterator[Part]:
    folder = Path(django_keyspace.__file__).with_name("management")
    for name in sorted(name for name in find_commands(str(folder)) if name.startswith("keyspace_")):
        command = load_command_class(PACKAGE, name)
        yield f"## {name}"
        yield escaped(command.help)
        if command.example:
            yield f"```sh\npython manage.py {command.example}\n```"
        yield from flag_tables(name, command.create_parser("manage.py", name))


def flag_tables(name: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield a table for each group of a parser's arguments, then its subcommands. Django's standard flags are left out."""
    standard = BaseCommand().create_parser("", "")._option_string_actions
    subcommands = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    positional, optional, *named = parser._action_groups
    groups = [("", positional._group_actions + optional._group_actions)]
    for title, actions in groups + [(group.title or "", group._group_actions) for group in named]:
        rows = [
            flag_row(action)
            for action in actions
            if action not in subcommands
            and action.help != argparse.SUPPRESS
            and not standard.keys() & action.option_strings
        ]
        if rows and title:
            yield f"### {name}: {title}"
        if rows:
            yield "\n".join(["| Argument | Meaning |", "|---|---|", *rows])
    for group in subcommands:
        for choice in group._choices_actions:
            yield f"### {name} {choice.dest}"
            yield escaped(choice.help or "")
            yield from flag_tables(f"{name} {choice.dest}", group.choices[choice.dest])


def flag_row(action: argparse.Action) -> str:
    value = action.metavar or (
        "{" + ",".join(map(str, action.choices)) + "}" if action.choices else action.dest.upper()
    )
    value = {0: "", "?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}.get(action.nargs, value)
    forms = [f"{flag} {value}".strip() for flag in action.option_strings] or [value]
    return f"| {', '.join(f'`{form}`' for form in forms)} | {escaped((action.help or '') % vars(action))} |"


def escaped(text: str) -> str:
    """Return plain text as Markdown, with its flags as code."""
    text = re.sub(r"([\\`*<>\[\]|])", r"\\\1", text)
    return re.sub(r"(?<![\w-])--(?:[a-z][a-z-]*)?", r"`\g<0>`", text)


PAGES: dict[str, Callable[[], Iterable[Part]]] = {
    "cache": cache_page,
    "collections": collections_page,
    "tags": lambda: exports("tags"),
    "models": models_page,
    "testing": testing_page,
    "commands": commands_page,
    "errors": errors_page,
    "django-redis": django_redis_page,
    "clients": clients_page,
}


# --- How it is written ------------------------------------------------------------------------------------------------


class Verbatim(str):
    """Text that ``inspect.Signature`` shows without quotes."""

    def __repr__(self) -> str:
        return str(self)


def kind_of(value: Any) -> str:
    """Return the directive for a module's value."""
    if isinstance(value, type):
        return "exception" if issubclass(value, BaseException) else "class"
    return "function" if inspect.isfunction(value) else "data"


def signature_of(function: Any, *, is_method: bool) -> str:
    """Return the arguments and result as the source has them. ``Any`` says nothing, and is left out."""

    def annotation(written: Any) -> Any:
        return inspect.Signature.empty if written in ("Any", inspect.Signature.empty) else Verbatim(written)

    def default(value: Any) -> Any:
        if value is DEFAULT_TIMEOUT:
            return Verbatim("DEFAULT_TIMEOUT")
        if value is not inspect.Signature.empty and repr(value).startswith("<"):
            return Verbatim(getattr(value, "__name__", "..."))
        return value

    signature = inspect.signature(function)
    parameters = [
        parameter.replace(annotation=annotation(parameter.annotation), default=default(parameter.default))
        for parameter in list(signature.parameters.values())[is_method:]
    ]
    result = signature.return_annotation
    if hasattr(function, "__wrapped__") and inspect.isgeneratorfunction(function.__wrapped__):
        # contextmanager keeps the annotation of the generator that it wraps.
        if function.__code__.co_filename.endswith("contextlib.py"):
            result = result.replace("Iterator[", "ContextManager[")
    return str(
        inspect.Signature(parameters, return_annotation=result if result is signature.empty else Verbatim(result))
    )


def directive(path: str, value: Any, options: Iterable[str] = ()) -> list[str]:
    """Return the lines that declare an object, without its description."""
    parts = path.split(".")
    is_member = parts[-2][0].isupper()
    split = -2 if is_member else -1
    kind, signature, options = kind_of(value), "", list(options)
    if isinstance(value, property):
        kind = "property"
    elif is_member or kind == "function":
        function = getattr(value, "__func__", value)
        kind = "method" if is_member else kind
        signature = signature_of(function, is_method=is_member and not isinstance(value, staticmethod))
        options += [":async:"] * (inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function))
        options += [":classmethod:"] * isinstance(value, classmethod)
    elif kind == "class" and inspect.isfunction(value.__init__) and value.__init__.__module__.startswith(PACKAGE):
        if value.__name__ not in RETURNED:
            signature = signature_of(value.__init__, is_method=True).removesuffix(" -> None")
    elif isinstance(value, int | str):
        options.append(f":value: {value!r}")
    options.append(f":module: {'.'.join([PACKAGE, *parts[:split]])}")
    return [f".. py:{kind}:: {'.'.join(parts[split:])}{signature}", *(f"   {option}" for option in options), ""]


@cache
def constants() -> dict[str, str]:
    """Return the docstrings of the package's constants, which only the source has."""
    sources = "".join(path.read_text(encoding="utf-8") for path in Path(django_keyspace.__file__).parent.rglob("*.py"))
    return dict(re.findall(r'^(\w+): Final = .+\n"""(.+)"""$', sources, flags=re.MULTILINE))


def description(item: Entry, convert: Callable[[str], str]) -> str:
    """Return an entry's docstring and note as reStructuredText."""
    value = getattr(item.value, "__func__", item.value)
    if item.twin is not None and f":meth:`{item.twin.__name__}`" in (value.__doc__ or ""):
        value = item.twin  # a fast path that is written by hand leaves the description to its twin
    name = item.path.rpartition(".")[2]
    has_docstring = isinstance(value, type | property) or inspect.isfunction(value)
    docstring = (inspect.getdoc(value) or "") if has_docstring else constants()[name]
    if name in RETURNED:
        docstring = re.sub(r"^Arguments:\n(?: .*\n?)+", "", docstring, flags=re.MULTILINE)
    paragraphs = [convert(docstring), item.note]
    if kind_of(value) == "exception":
        bases = ", ".join(f":exc:`~{public_name(base)}`" for base in value.__bases__)
        paragraphs.append(f"Bases: {bases}." + (f" Code: ``{value.code}``." if hasattr(value, "code") else ""))
    text = "\n\n".join(filter(None, paragraphs))
    return re.sub(r"(?<=:raises )[\w, ]+(?=:)", lambda names: qualified(names[0], item.path), text)


def qualified(errors: str, path: str) -> str:
    """Add the module to the names of errors, since models and the Kyoto clients have some of the same name."""
    modules = [import_module(f"{PACKAGE}.{name}") for name in (path.partition(".")[0], "exceptions")]

    def full(name: str) -> str:
        found = next((getattr(module, name) for module in modules if hasattr(module, name)), None)
        return name if found is None else f"~{public_name(found)}"

    return ", ".join(map(full, errors.split(", ")))


def public_name(cls: type) -> str:
    """Return the name under which the reference lists an error."""
    for module in ("exceptions", "kv", "kyoto", "testing"):
        if getattr(import_module(f"{PACKAGE}.{module}"), cls.__name__, None) is cls:
            return f"{PACKAGE}.{module}.{cls.__name__}"
    return f"{cls.__module__}.{cls.__name__}"


def rendered(item: Entry, convert: Callable[[str], str]) -> list[str]:
    """Return an entry as reStructuredText. The signatures of twins stand together above one description."""
    lines = directive(item.path, item.value)
    if item.twin is not None:
        owner, _, name = item.path.rpartition(".")
        lines += directive(f"{owner}.a{name}", item.twin, [":no-contents-entry:"])
    lines += [*textwrap.indent(description(item, convert), "   ").splitlines(), ""]
    for member in item.members:
        lines += (textwrap.indent(line, "   ") for line in rendered(member, convert))
    return lines


def expanded(name: str, stub: str, convert: Callable[[str], str] = str) -> str:
    """Return a page of the reference with its generated text.

    Arguments:
        name: a key of :data:`PAGES`.
        stub: the page's file.
        convert: turns a docstring into reStructuredText.
    """
    parts = [
        part if isinstance(part, str) else "\n".join(["````{eval-rst}", *rendered(part, convert), "````"])
        for part in PAGES[name]()
    ]
    return MARKER.sub(lambda _: "\n\n".join(parts) + "\n", stub)

"""The generated reference is current, has every public method and command, and its examples run."""

import argparse
import asyncio
import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache
from django.core.cache.backends.base import BaseCache
from django.core.management import get_commands, load_command_class
from django.core.management.base import BaseCommand
from django.test import override_settings
from django.utils.module_loading import import_string

from django_keyspace import exceptions, keyspace, kv, kyoto
from django_keyspace.backend import DjangoRedisCache, KeyspaceCache, batch
from django_keyspace.backend.locks import Lock
from django_keyspace.backend.methods.collections import CollectionMethods
from django_keyspace.node.settings.cli import add_arguments
from django_keyspace.operations.status_codes import Status
from django_keyspace.testing import running_cluster, running_node
from docs import api_reference
from tests.support.doc_pages import blocks, codes, read, run_block, table_rows
from tests.support.doc_site import our_cache
from tests.support.doc_site import shop as shop

OVERRIDABLE = {"make_key", "validate_key", "make_and_validate_key", "get_backend_timeout"}  # see "Subclasses"
RECOMMENDED = " ".join(api_reference.RECOMMENDED.values()).split()
BORROWED = " ".join(api_reference.BORROWED.values()).split()


def page(name: str) -> str:
    return read(f"docs/{name}.md")


def generated(name: str) -> str:
    return page(name).partition(api_reference.MARKER)[2]


def described(path: str) -> str:
    return api_reference.description(api_reference.entries()[path][1])


@pytest.fixture(scope="module")
def text() -> str:
    return "\n".join(map(generated, api_reference.PAGES))


@pytest.fixture(scope="module")
def declared() -> list[str]:
    """The full name of each object in the reference, and of its async twin."""
    entries = api_reference.entries()
    return [*entries, *(".a".join(path.rsplit(".", 1)) for path, (_, entry) in entries.items() if entry.twin)]


def test_generated_pages_say_so() -> None:
    folder = api_reference.FOLDER
    names = (path.relative_to(folder).with_suffix("").as_posix() for path in folder.rglob("*.md"))
    assert set(filter(generated, names)) == set(api_reference.PAGES)


@pytest.mark.parametrize("name", api_reference.PAGES)
def test_the_page_is_current(name: str) -> None:
    is_current = page(name) == api_reference.page_text(name)
    assert is_current, f"docs/{name}.md is stale. Run: python -m docs.api_reference"


@pytest.mark.parametrize("name", api_reference.PAGES)
def test_every_heading_has_its_own_anchor(name: str) -> None:
    anchors = [re.sub(r"[^\w ]", "", heading.lower()) for heading in re.findall(r"(?m)^#+ (.+)", page(name))]
    assert {anchor for anchor in anchors if anchors.count(anchor) > 1} == set()


@pytest.mark.parametrize(
    ("path", "cls"),
    [
        ("backend.KeyspaceCache", KeyspaceCache),
        ("backend.locks.Lock", Lock),
        ("keyspace.Client", keyspace.Client),
        ("kyoto.KyotoTycoon", kyoto.KyotoTycoon),
        ("kyoto.TokyoTyrant", kyoto.TokyoTyrant),
    ],
)
def test_every_public_method_is_listed(path: str, cls: type, declared: list[str]) -> None:
    members = inspect.getmembers_static(cls, lambda member: inspect.isfunction(member) or isinstance(member, property))
    names = {name for name, _ in members if not name.startswith("_")} - OVERRIDABLE
    assert names == {name.removeprefix(f"{path}.") for name in declared if name.startswith(f"{path}.")}


def test_the_backend_for_django_redis_lists_each_method_that_differs(declared: list[str]) -> None:
    def arguments(method: Any) -> list[tuple[str, Any]]:
        parameters = inspect.signature(method).parameters
        return [(name, parameter.default) for name, parameter in parameters.items() if name != "client"]

    names = {name for name, member in vars(DjangoRedisCache).items() if inspect.isfunction(member) and name[0] != "_"}
    left_out = {name for name in names if f"backend.DjangoRedisCache.{name}" not in declared}
    assert "zadd" in left_out and "incr" not in left_out
    for name in left_out:
        assert f"backend.KeyspaceCache.{name}" in declared
        assert arguments(getattr(DjangoRedisCache, name)) == arguments(getattr(KeyspaceCache, name)), name


@pytest.mark.parametrize("module", ["tags", "kv", "testing", "kyoto"])
def test_every_export_is_listed(module: str, declared: list[str]) -> None:
    in_a_table = {codes(cells[0])[0] for cells in table_rows(page("reference/kyoto-api"), "Constant")}
    names = set(import_module(f"django_keyspace.{module}").__all__) - in_a_table
    assert {f"{module}.{name}" for name in names} <= set(declared)


def test_methods_that_share_an_entry_keep_their_signatures() -> None:
    sharing = [(name, entry) for name, entry in api_reference.entries().values() if entry.shown_with]
    assert {"pop", "dirty_get", "get_bulk"} <= {entry.name for _, entry in sharing}
    for name, entry in sharing:
        section = page(name).partition(f" {entry.shown_with.partition('.')[2]}\n")[2].partition("\n#")[0]
        declaration = api_reference.declaration(entry)
        signature = declaration.partition(f".{entry.name}")[2]
        lines = [line for line in section.splitlines() if line.startswith(f"`{entry.owner}.") and signature in line]
        assert any(line.startswith(declaration) or entry.name in codes(line) for line in lines), entry.path


def test_models_list_their_methods_but_not_those_that_need_sql(declared: list[str]) -> None:
    assert {"kv.Model.save", "kv.Model.aincr", "kv.QuerySet.filter", "kv.QuerySet.aget"} <= set(declared)
    assert not {"kv.QuerySet.raw", "kv.Model.save_base", "kv.Model.key_bytes"} & set(declared)


def test_every_error_is_listed_with_its_code() -> None:
    listed = re.findall(r"\n## (\w+).+?Code: `([\w-]+)`", page("reference/errors"), flags=re.DOTALL)
    errors = inspect.getmembers(
        exceptions, lambda cls: isinstance(cls, type) and issubclass(cls, exceptions.KeyspaceError)
    )
    assert dict(listed) == {name: error.code for name, error in errors}


def test_remedies_belong_to_existing_errors() -> None:
    assert [name for name in api_reference.REMEDIES if not hasattr(exceptions, name)] == []


def test_every_entry_has_a_description() -> None:
    assert [path for path in api_reference.entries() if not described(path)] == []


def test_internals_are_not_shown(text: str) -> None:
    assert re.findall(r"CacheCore|Steps\[|Statuses|of_batch|docs/[\w-]+\.md|:\w+:`|[^`]``[^`]|::\n", text) == []


def test_fixtures_are_listed() -> None:
    section = page("reference/testing").partition("## Fixtures")[2]
    assert re.findall(r"^- `(\w+)`", section, flags=re.MULTILINE) == [
        "keyspace_caches",
        "keyspace_cluster",
        "keyspace_node",
    ]


def test_methods_come_in_three_tiers() -> None:
    django = api_reference.RECOMMENDED["Django's methods"].split()
    assert [name for name in RECOMMENDED + BORROWED if hasattr(BaseCache, name)] == django
    assert "Same as [`pop`](#pop)." in described("backend.KeyspaceCache.seize")
    assert [name for name in BORROWED if "Prefer" in described(f"backend.KeyspaceCache.{name}")] == []


def test_twins_take_the_same_arguments() -> None:
    methods = [
        entry for path, (_, entry) in api_reference.entries().items() if path.startswith("backend.KeyspaceCache.")
    ]
    for method in filter(lambda method: method.twin, methods):
        assert inspect.signature(method.twin).parameters == inspect.signature(method.value).parameters, method.path
    without_twin = {name for name in RECOMMENDED + BORROWED if not hasattr(KeyspaceCache, f"a{name}")}
    (paragraph,) = [
        each for each in read("docs/start/cache.md").split("\n\n") if "keep their names in async code" in each
    ]
    assert without_twin == set(codes(paragraph)) - {"async with"}


def test_statuses() -> None:
    named = re.findall(r"`([A-Z_]+)`", described("backend.KeyspaceCache.last_status"))
    assert named and set(named) <= set(Status.__members__)


def test_what_blocks_refuse() -> None:
    refused = {name for name in RECOMMENDED + BORROWED if hasattr(KeyspaceCache, f"a{name}")} - batch.METHODS
    listings = {name for name in refused if re.search("list_|match_|keys|pattern", name)}
    scripts, about_the_store = {"script", "load_script"}, {"status", "members", "report", "size", "close"}
    sentence = described("backend.batch.Batch").partition("It refuses the others:")[2].partition(".")[0]
    assert refused - listings - scripts - about_the_store == set(codes(sentence))


def test_each_recommended_method_has_an_example() -> None:
    collections = [name for name in api_reference.own_members(CollectionMethods) if name[0] != "a"]
    for name in RECOMMENDED + collections:
        (example,) = blocks(described(f"backend.KeyspaceCache.{name}"))
        assert f"cache.{name}(" in example.text and "# -> " in example.text, name


class ThroughTwins:
    """The default cache, except that calling a method runs its async twin."""

    def __init__(self, runner: asyncio.Runner) -> None:
        self.runner = runner

    def __getattr__(self, name: str) -> Any:
        twin = getattr(cache, f"a{name}", None)
        if twin is None:
            return getattr(cache, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            result = twin(*args, **kwargs)
            return [item async for item in result] if inspect.isasyncgen(result) else await result

        return lambda *args, **kwargs: self.runner.run(call(*args, **kwargs))


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_examples(is_async: bool, store_folder: Path) -> None:
    """Each example that promises a result runs on an empty cache. Models and test helpers have their own tests."""
    text = "\n".join(generated(name) for name in api_reference.PAGES if not name.endswith(("models", "testing")))
    examples = [block.text for block in blocks(text) if "# -> " in block.text]
    if is_async:  # a status belongs to the task that made the call
        examples = [example for example in examples if "last_status" not in example]
    assert len(examples) >= 90
    alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(store_folder)}
    with override_settings(CACHES={"default": alias}), asyncio.Runner() as runner:
        for example in examples:
            cache.clear()
            namespace = {"__name__": "example", "cache": ThroughTwins(runner) if is_async else cache}
            assert run_block(example, namespace, runner.get_loop()) == example.count("# -> "), example


def examples_of(*prefixes: str) -> dict[str, str]:
    """The example of each entry whose path has one of the prefixes."""
    paths = [path for path in api_reference.entries() if path.startswith(prefixes)]
    return {path: block.text for path in paths for block in blocks(described(path)) if block.language == "python"}


def run_example(example: str, namespace: dict[str, Any]) -> None:
    with asyncio.Runner() as runner:
        assert run_block(example, namespace, runner.get_loop()) == example.count("# -> ")


MODEL_EXAMPLES = examples_of("kv.Model.", "kv.QuerySet.", "kv.Manager.")
NODE_EXAMPLES = examples_of("testing.running_", "testing.Running")


def test_queries_and_test_helpers_have_examples() -> None:
    prefixes = ("kv.QuerySet.", "kv.Manager.", "testing.")
    paths = {path for path in api_reference.entries() if path.startswith(prefixes)}
    called_by_django = {"complex_filter", "fetch_mode", "select_related", "totally_ordered"}
    made_by_with_blocks = {"RunningCluster", "RunningNode", "close", "NodeDidNotStart"}
    without = {path.rpartition(".")[2] for path in paths - set(examples_of(*prefixes))}
    assert without == called_by_django | made_by_with_blocks


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("path", MODEL_EXAMPLES)
def test_examples_of_models(path: str, store_folder: Path, settings: Any) -> None:
    """Each example starts with the guide's model, and with the objects from the example of ``QuerySet``."""
    aliases = enumerate(["default", "records", "archive"])
    settings.CACHES = {alias: our_cache(store_folder, database=number)["default"] for number, alias in aliases}
    namespace = {"__name__": "shop.models"}
    imports = "from django.db import models\nfrom django_keyspace import kv"
    (model,) = (block for block in blocks(read("docs/start/models.md")) if "class Visit(" in block.text)
    objects = next(blocks(described("kv.QuerySet")))
    for example in (imports, model.text, objects.text, MODEL_EXAMPLES[path]):
        run_example(example, namespace)


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.parametrize("path", NODE_EXAMPLES)
def test_examples_of_nodes(path: str) -> None:
    run_example(NODE_EXAMPLES[path], {"running_node": running_node, "running_cluster": running_cluster})


def test_examples_of_isolation(store_folder: Path, settings: Any) -> None:
    settings.CACHES = our_cache(store_folder)
    namespace: dict[str, Any] = {}
    for example in examples_of("testing.isolated_caches", "testing.runner.").values():
        run_example(example, namespace)
    assert import_string(namespace["TEST_RUNNER"]).__bases__ == namespace["SiteTestRunner"].__bases__


@pytest.mark.parametrize("cls", [KeyspaceCache, DjangoRedisCache, Lock, kv.Model, kv.QuerySet])
def test_methods_are_annotated_with_their_results_and_not_their_steps(cls: type) -> None:
    for name, method in inspect.getmembers_static(cls, inspect.isfunction):
        if not name.startswith("_"):
            assert "Steps" not in str(method.__annotations__.get("return")), name


def test_twins_are_shown_together() -> None:
    shown = "`cache.touch(key, timeout: Timeout = DEFAULT_TIMEOUT, version=None) -> bool` (async: `atouch`)"
    assert f"\n### touch\n\n{shown}\n" in page("reference/cache")


def flags_of(parser: argparse.ArgumentParser) -> set[str]:
    found = {flag for flag, action in parser._option_string_actions.items() if action.help != argparse.SUPPRESS}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            found = found.union(*map(flags_of, action.choices.values()))
    return found


def test_every_command_is_listed_with_its_flags() -> None:
    sections = dict(section.split("\n", 1) for section in generated("reference/commands").split("\n## ")[1:])
    shared = [cell for cell, _ in table_rows(sections.pop("Shared flags"), "Argument")]
    assert set(sections) == {name for name in get_commands() if name.startswith("keyspace_")}
    standard = flags_of(BaseCommand().create_parser("", ""))
    for name, section in sections.items():
        rows = "".join(re.findall(r"^\| (.+?) \|", section, flags=re.MULTILINE))
        for flag in codes("".join(re.findall(r"^\[Shared flags\].+", section, flags=re.MULTILINE))):
            (row,) = (cell for cell in shared if f"`{flag}" in cell)
            rows += row
        flags = flags_of(load_command_class("django_keyspace", name).create_parser("manage.py", name))
        assert set(re.findall(r"`(-[\w-]+)", rows)) == flags - standard, name


def test_the_help_of_a_node_has_groups() -> None:
    parser = argparse.ArgumentParser(add_help=False)
    add_arguments(parser, {"DATA": "/srv/100%"})
    shown = parser.format_help()
    assert re.findall(r"^(\w[\w ]*):$", shown, flags=re.MULTILINE) == [
        "basics",
        "security",
        "cluster",
        "etcd",
        "other protocols",
    ]
    assert "/srv/100%." in shown

"""The generated API reference has every public method and command. ``scripts/docs`` checks that it builds."""

from __future__ import annotations

import argparse
import inspect
import re
from importlib import import_module

import pytest
from django.core.cache.backends.base import BaseCache
from django.core.management import get_commands, load_command_class
from django.core.management.base import BaseCommand

from django_keyspace import exceptions, keyspace, kv, kyoto
from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.locks import Lock
from django_keyspace.node.cli import add_arguments
from docs import api_reference
from tests.doc_pages import ROOT, codes, read

OVERRIDABLE = {
    "make_key",
    "validate_key",
    "make_and_validate_key",
    "get_backend_timeout",
}  # Django's; see docs/cache.md


def page(name: str) -> str:
    return api_reference.expanded(name, read(f"docs/reference/{name}.md"))


@pytest.fixture(scope="module")
def text() -> str:
    return "\n".join(map(page, api_reference.PAGES))


@pytest.fixture(scope="module")
def declared(text: str) -> list[str]:
    """The full name of each object in the reference."""
    found = re.findall(r"\.\. py:\w+:: ([\w.]+).*\n(?: +:(?!module).*\n)* +:module: django_keyspace\.(.+)", text)
    return [f"{module}.{name}" for name, module in found]


def test_every_file_is_generated() -> None:
    files = {path.stem: path.read_text(encoding="utf-8") for path in (ROOT / "docs" / "reference").iterdir()}
    assert set(files) == set(api_reference.PAGES)
    assert all(map(api_reference.MARKER.search, files.values()))


def test_nothing_is_declared_twice(declared: list[str]) -> None:
    assert len(declared) == len(set(declared))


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


def test_the_backend_for_django_redis_lists_what_it_overrides(declared: list[str]) -> None:
    names = {name for name, member in vars(DjangoRedisCache).items() if inspect.isfunction(member) and name[0] != "_"}
    assert {f"backend.DjangoRedisCache.{name}" for name in names} <= set(declared)


@pytest.mark.parametrize("module", ["tags", "kv", "testing", "kyoto"])
def test_every_export_is_listed(module: str, declared: list[str]) -> None:
    assert {f"{module}.{name}" for name in import_module(f"django_keyspace.{module}").__all__} <= set(declared)


def test_models_list_their_methods_but_not_those_that_need_sql(declared: list[str]) -> None:
    assert {"kv.Model.save", "kv.Model.aincr", "kv.QuerySet.filter", "kv.QuerySet.aget"} <= set(declared)
    assert not {"kv.QuerySet.raw", "kv.Model.save_base", "kv.Model.key_bytes"} & set(declared)


def test_every_error_is_listed_with_its_code() -> None:
    listed = re.findall(r"py:exception:: (\w+).+?Code: ``([\w-]+)``", page("errors"), flags=re.DOTALL)
    errors = inspect.getmembers(
        exceptions, lambda cls: isinstance(cls, type) and issubclass(cls, exceptions.KeyspaceError)
    )
    assert dict(listed) == {name: error.code for name, error in errors}


def test_every_entry_has_a_description() -> None:
    entries = [part for parts in api_reference.PAGES.values() for part in parts() if not isinstance(part, str)]
    entries += [member for each in entries for member in each.members]
    assert [each.path for each in entries if not api_reference.description(each, str)] == []


def test_internals_are_not_shown(text: str) -> None:
    assert re.findall(r"CacheCore|Steps\[|Statuses|of_batch|docs/[\w-]+\.md|:mod:", text) == []


def test_fixtures_are_listed() -> None:
    assert re.findall(r"^- `(\w+)`", page("testing"), flags=re.MULTILINE) == ["keyspace_caches", "keyspace_node"]


def test_methods_come_in_three_tiers() -> None:
    django, additions, borrowed = (dict(methods) for _, methods in api_reference.tiers())
    assert all(hasattr(BaseCache, name) for name in django)
    assert not any(hasattr(BaseCache, name) for name in additions | borrowed)
    assert {codes(preferred)[0] for preferred in borrowed.values()} <= {*django, *additions}
    assert page("cache").count("Prefer :meth:") == len(borrowed)


@pytest.mark.parametrize("cls", [KeyspaceCache, DjangoRedisCache, Lock, kv.Model, kv.QuerySet])
def test_methods_are_annotated_with_their_results_and_not_their_steps(cls: type) -> None:
    for name, method in inspect.getmembers_static(cls, inspect.isfunction):
        if not name.startswith("_"):
            assert "Steps" not in str(method.__annotations__.get("return")), name


def test_twins_are_shown_together() -> None:
    shown = re.search(
        r"KeyspaceCache\.touch(\(.*)\n.*\n\n.*KeyspaceCache\.atouch(\(.*)\n +:no-.*\n +:async:", page("cache")
    )
    assert shown
    assert shown[1] == shown[2] == "(key, timeout: Timeout = DEFAULT_TIMEOUT, version=None) -> bool"


def flags_of(parser: argparse.ArgumentParser) -> set[str]:
    found = set(parser._option_string_actions)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            found = found.union(*map(flags_of, action.choices.values()))
    return found


def test_every_command_is_listed_with_its_flags() -> None:
    sections = dict(section.split("\n", 1) for section in page("commands").split("\n## ")[1:])
    assert set(sections) == {name for name in get_commands() if name.startswith("keyspace_")}
    standard = flags_of(BaseCommand().create_parser("", ""))
    for name, section in sections.items():
        rows = "".join(re.findall(r"^\| (.+?) \|", section, flags=re.MULTILINE))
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

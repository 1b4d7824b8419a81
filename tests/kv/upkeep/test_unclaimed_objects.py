"""The commands name stored objects that no model reads any more."""

import io
import json
from typing import Any

import pytest
from django.core.management import call_command

from django_keyspace.kv import registry
from tests.kv.changed_classes import alone as alone
from tests.kv.changed_classes import define

pytestmark = pytest.mark.usefixtures("alias")
both_commands = pytest.mark.parametrize("command", ["keyspace_reindex", "keyspace_check_models"])


def run(*arguments: str) -> str:
    call_command(*arguments, verbosity=0, stdout=(out := io.StringIO()))
    return out.getvalue()


@both_commands
def test_a_renamed_app(command: str) -> None:
    (old := define({"app_label": "former"})).objects.create()
    registry.forget(old)
    define().objects.create()
    said = run(command)
    assert said.count("claims") == 1 and "1 object of former.item" in said and "Meta.prefix = 'former.item'" in said
    define().objects.all().delete()
    assert define({"prefix": "former.item"}).objects.count() == 1 and "claims" not in run(command)


@both_commands
def test_another_alias(command: str) -> None:
    define().objects.create()
    define({"using": "other"}).objects.create()
    assert "keyspace_dump_models changed.Item --alias default" in run(command)
    assert "claims" not in run(command, "--using=default")


@pytest.mark.parametrize("own", ["", "a"])
def test_other_sites_are_skipped(settings: Any, own: str) -> None:
    entry = settings.CACHES["default"]
    for site in ("", "a", "ab", own):
        prefixed = entry | {"OPTIONS": entry["OPTIONS"] | {"model_prefix": site}}
        settings.CACHES = {"default": prefixed, "same": prefixed}
        define({"prefix": f"old_{site}"}).objects.create()
    define().objects.create()
    (found,) = json.loads(run("keyspace_check_models", "--json"))["unclaimed"]
    assert (found["using"], found["prefix"], found["objects"]) == ("default", f"old_{own}", 2)

"""The pages about models describe every command and every kind of drift. The API reference lists the flags."""

from pathlib import Path

import pytest
from django.core.management import load_command_class
from django.core.management.base import BaseCommand

from django_keyspace.kv.schema import index_checks

DOCS = Path(__file__).parents[3] / "docs"
PAGE = "".join((DOCS / name).read_text(encoding="utf-8") for name in ("start/models.md", "reference/model-rules.md"))
COMMANDS = {
    "keyspace_reindex": {"--using", "--all", "--mark", "--discard", "--dry-run", "--keep", "--narrow"},
    "keyspace_check_models": {"--using", "--fix", "--json"},
    "keyspace_dump_models": {"--using", "--output", "-o"},
    "keyspace_load_models": {
        "--using",
        "--keep-existing",
        "--ignorenonexistent",
        "-i",
        "--mark",
        "--yes",
        "--no-input",
        "--noinput",
    },
}


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_its_flags_and_a_section(name: str) -> None:
    parser = load_command_class("django_keyspace", name).create_parser("manage.py", name)
    django_flags = BaseCommand().create_parser("manage.py", "x")._option_string_actions
    own = {flag for flag in parser._option_string_actions if flag not in django_flags} - {"--alias"}  # is --using
    assert own == COMMANDS[name]
    assert any(name in line.split() for line in PAGE.splitlines() if line.startswith("### "))


def test_every_kind_of_drift_is_documented() -> None:
    kinds = {
        index_checks.MISSING,
        index_checks.WRONG,
        index_checks.DEADLINE,
        index_checks.ORPHAN,
        index_checks.UNREADABLE,
        index_checks.DUPLICATE,
        index_checks.UNFILLED,
        index_checks.MISPLACED,
    }
    assert len(kinds) == 8
    assert [kind for kind in kinds if f"| `{kind}` |" not in PAGE] == []

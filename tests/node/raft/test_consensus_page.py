"""docs/internals/consensus.md says what the code and the tests say."""

import re
from pathlib import Path

from django_keyspace.node.raft.state import TRANSITIONS
from tests.mutate.table import TABLE

ROOT = Path(__file__).resolve().parents[3]
RULES = 81


def section(heading: str) -> str:
    page = (ROOT / "docs" / "internals" / "consensus.md").read_text(encoding="utf-8")
    return page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def test_roles_change_as_the_page_says() -> None:
    _, *documented = re.findall(r"^\| (\S+) \| (\S+) \|", section("Roles"), re.MULTILINE)
    assert sorted(documented) == sorted((one.value, other.value) for one, other in TRANSITIONS)


def test_every_rule_has_a_test_and_every_test_a_rule() -> None:
    documented = [int(number) for number in re.findall(r"^(\d+)\. ", section("Rules"), re.MULTILINE)]
    assert documented == list(range(1, RULES + 1))
    tested = {
        int(number)
        for path in (ROOT / "tests" / "node").rglob("test_*.py")
        for number in re.findall(r"^(?:async )?def test_rule_(\d+)_", path.read_text(encoding="utf-8"), re.MULTILINE)
    }
    assert tested == set(documented)


def test_every_mutation_breaks_a_documented_rule() -> None:
    assert {mutation.rule for mutation in TABLE} <= set(range(1, RULES + 1))

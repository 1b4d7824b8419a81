"""Every mutation of the runtime is noticed by its check, and not merely because it crashes."""

from dataclasses import replace
from typing import Any

import pytest

from . import drafts, early, etcd, leases, runtime, stepwise
from .runtime import NamedTest, Search
from .runtime_checks import MUTATIONS, verdict_on

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("name", MUTATIONS)
def test_is_noticed(name: str) -> None:
    mutation = MUTATIONS[name]
    verdict = verdict_on(mutation)
    assert verdict.is_noticed, f"{mutation.check}: {verdict.reason}"


def test_names_are_unique() -> None:
    assert len(MUTATIONS) == sum(len(module.TABLE) for module in (runtime, etcd, leases, early, drafts, stepwise))


def unchanged(original: Any) -> Any:
    return original


def outdated(original: Any) -> Any:
    """A replacement that lacks the original's arguments."""
    return lambda: None


@pytest.mark.parametrize(
    ("name", "changes", "reason"),
    [
        ("forget-missed-ticks", {"make": unchanged}, "passes with the mutation"),
        ("forget-missed-ticks", {"make": outdated}, "only crashes: TypeError"),
        ("let-older-copies-in", {"make": outdated}, "only crashes: TypeError"),
        ("forget-missed-ticks", {"check": NamedTest("settings/test_flags.py", "test_that_was_renamed")}, "did not run"),
        ("forget-missed-ticks", {"make": unchanged, "check": Search("calm")}, "none of 2 seeds"),
        ("forget-missed-ticks", {"make": outdated, "check": Search("calm")}, "only crashes"),
    ],
    ids=["test passes", "node crashes", "test crashes", "test is gone", "seeds pass", "seeds crash"],
)
def test_a_check_that_proves_nothing_does_not_count(name: str, changes: dict[str, Any], reason: str) -> None:
    verdict = verdict_on(replace(MUTATIONS[name], **changes), seeds=2)
    assert not verdict.is_noticed
    assert reason in verdict.reason

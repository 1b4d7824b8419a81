"""Reading the changes of a cluster's member."""

from contextlib import closing, nullcontext
from typing import Any

import pytest

from django_keyspace.exceptions import TooStale
from django_keyspace.tools.archive import sources
from django_keyspace.tools.targets import target_from
from tests.tools.archive.helpers import needs_stamps

pytestmark = [needs_stamps, pytest.mark.slow, pytest.mark.node]


@pytest.mark.parametrize(("refusals", "is_given_up"), [(2, False), (sources._CATCH_UP_ATTEMPTS, True)])
def test_a_round_waits_for_a_member_that_is_briefly_behind(
    refusals: int, is_given_up: bool, three_nodes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = sources.ask
    errors = [TooStale("The member has not applied the entry yet.") for _ in range(refusals)]

    def refuse_at_first(connection: Any, name: str, *arguments: Any) -> Any:
        if name == "at" and errors:
            raise errors.pop()
        return ask(connection, name, *arguments)

    monkeypatch.setattr(sources, "ask", refuse_at_first)
    target = target_from({"location": three_nodes.location})
    outcome = pytest.raises(TooStale) if is_given_up else nullcontext()
    with closing(sources.change_source(target, None)) as source, outcome, source.read(b"", 0, b"") as (_, ranges):
        list(ranges)
    assert not errors

"""One attempt of a safe read whose answer the client confirms, by the real rule.

A real client asks just enough followers. This one asks every host, and one of them twice, and applies the rule after each reply.
So the rule also meets learners, removed nodes and duplicates, and accepts whatever any choice of witnesses would let it accept.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django_keyspace.operations import provisional
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.clients import SimClient


def probe(client: SimClient, host: str) -> None:
    """Read from a node at a critical moment, which the workload would rarely hit."""
    WitnessedRead(client, host, ("get", 0, b"k0"), lambda answer: None)


class WitnessedRead:
    """Sends the read and the questions. ``answered`` gets an answer that is confirmed, or an error."""

    def __init__(
        self, client: SimClient, host: str, call: Any, answered: Callable[[Any], None], question: Any = None
    ) -> None:
        self.question = question
        self.client, self.host, self.call, self.answered = client, host, call, answered
        self.reports: list[Any] = []
        self.pending: Any = None
        self.committed = client.cluster.watch.last_committed
        hosts = list(client.cluster.nodes)
        for witness in (*hosts, client.random.choice(hosts)):
            self.ask(witness, "term", ("node_term",), self.on_report)
        self.ask(host, "provisional", call, self.on_answer)

    def ask(self, host: str, level: str, call: Any, answered: Callable[[Any], None]) -> None:
        question = None if level == "term" else self.question
        self.client.cluster.ask(self.client.name, host, (level, call, 0, None, question), answered)

    def on_report(self, report: Any) -> None:
        self.reports.append(None if isinstance(report, Exception) else report)
        self.decide()

    def on_answer(self, answer: Any) -> None:
        if isinstance(answer, Exception) or len(answer) == 3:
            self.answered(answer)
            return
        self.pending = answer
        self.client.world.at(self.client.random.choice((10_000, 200_000)), None, self.fall_back)
        self.decide()

    def decide(self) -> None:
        if self.pending is not None and provisional.is_confirmed(self.pending[-1], self.reports):
            answer, self.pending = self.pending, None
            _, index, _, claim = answer
            if index < self.committed:
                raise Violated(
                    f"A read began after entry {self.committed}, and accepts {index}: {claim} {self.reports}"
                )
            self.answered(answer)

    def fall_back(self) -> None:
        if self.pending is not None:
            self.pending = None
            self.client.world.counts["unconfirmed_claim"] += 1
            self.ask(self.host, "safe", self.call, self.answered)

"""The model of the fake etcd and a real etcd, given the same random transactions."""

import asyncio
from random import Random
from typing import Any

import pytest

from django_keyspace.node.etcd.connecting import connect
from django_keyspace.node.etcd.interfaces import Compare, Delete, Done, EtcdError, KeyValue, Put, Read
from django_keyspace.node.etcd.rpc.failures import CallFailed, explain
from tests.node.etcd.conftest import Heard, ask
from tests.node.etcd.model import Model, Operation
from tests.node.etcd.servers import RealEtcd

KEYS = 6
TRANSACTIONS = 400


class Transactions:
    """Random transactions on a few keys.

    Arguments:
        seed: decides them.
        prefix: of the keys.
    """

    def __init__(self, seed: int, prefix: bytes) -> None:
        self.random = Random(seed)
        self.prefix = prefix
        self.revisions = [0]

    def draw(self) -> tuple[list[Compare], list[Operation], list[Operation]]:
        compares = [self._compare() for _ in range(self.random.choice((0, 0, 1, 1, 2)))]
        return compares, self._operations(), self._operations()

    def _key(self) -> bytes:
        return self.prefix + b"%d" % self.random.randrange(KEYS)

    def _compare(self) -> Compare:
        if self.random.random() < 0.5:
            return Compare(self._key(), value=b"%d" % self.random.randrange(3))
        return Compare(self._key(), create_revision=self.random.choice(self.revisions[-12:]))

    def _operations(self) -> list[Operation]:
        return [self._operation() for _ in range(self.random.randrange(5))]

    def _operation(self) -> Operation:
        begin, end = self._key(), self.random.choice((b"", self._key()))
        kind = self.random.random()
        if kind < 0.5:
            return Put(begin, b"%d" % self.random.randrange(3))
        if kind < 0.7:
            return Delete(begin, end)
        return Read(begin, end, self.random.randrange(3), self.random.random() < 0.3)


def shifted(one: KeyValue, by: int) -> KeyValue:
    """The same with the revisions of the other side."""
    created = one.create_revision and one.create_revision + by
    return one._replace(create_revision=created, mod_revision=one.mod_revision + by)


def comparable(answer: Any, by: int) -> Any:
    """An answer with the revisions of the other side, or the sentence of an error."""
    if isinstance(answer, EtcdError):
        return type(answer), str(answer)
    found = [[shifted(one, by) for one in found] for found in answer.found]
    return Done(answer.succeeded, answer.revision + by, found)


@pytest.mark.exhaustive
async def test_the_model_answers_as_etcd_does(one_server: RealEtcd) -> None:
    client = connect(one_server.address(), one_server.options, asyncio.get_running_loop())
    model = Model()
    begin, end = b"model/", b"model0"
    # The server is older than the model: revisions differ by a number that stays, as long as nobody else writes.
    offset = (await ask(client.transact, [], [Put(b"first", b"")], [])).revision - model.revision
    heard = Heard()
    client.watch(begin, end, offset + model.revision, heard)
    transactions = Transactions(7, begin)
    refused = 0
    for _ in range(TRANSACTIONS):
        compares, success, failure = transactions.draw()
        real_compares = [
            one
            if one.create_revision is None
            else one._replace(create_revision=one.create_revision and one.create_revision + offset)
            for one in compares
        ]
        try:
            expected: Any = model.transact(compares, success, failure)
            transactions.revisions.append(expected.revision)
        except CallFailed as failed:
            expected = explain(failed).error
            refused += 1
        answer = await ask(client.transact, real_compares, success, failure)
        assert comparable(answer, 0) == comparable(expected, offset), (compares, success, failure)
    assert 10 < refused < TRANSACTIONS / 2
    changes = [shifted(one, offset) for one in model.changes(begin, end, 1, model.revision)]
    await heard.until(lambda: len(heard.changed) >= len(changes))
    assert heard.changed == changes
    client.close()

"""Reads at a level other than ``safe``."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from django_keyspace.client.consistency import LeveledEngine, ReadNote


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "async"])
def test_a_read_sends_its_level_and_its_limit_on_staleness(is_async: bool) -> None:
    reply = ("record", 7, 20, "n2")
    engine = Mock(execute=Mock(return_value=reply), aexecute=AsyncMock(return_value=reply))
    notes: list[ReadNote] = []
    leveled = LeveledEngine(engine, "dirty", 500, notes.append)
    read = ("get", 0, b"k")
    answer = asyncio.run(leveled.aexecute(*read)) if is_async else leveled.execute(*read)
    send = engine.aexecute if is_async else engine.execute
    send.assert_called_once_with("at", "dirty", 0, 500, read)
    assert (answer, notes) == ("record", [("n2", 7, 20)])

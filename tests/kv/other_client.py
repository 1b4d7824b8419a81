"""Plays another client, which writes between any two calls of a model."""

import contextvars
from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.kv.writes.turns import model_turn
from django_keyspace.operations.range_scans import first_key_call


def between_calls(monkeypatch: pytest.MonkeyPatch, model: Any, write: Callable[[], object]) -> list[Any]:
    """Call ``write`` after each call but an atomic block. Returns a list that collects the answers.

    While the model holds a turn, a real client would wait, and this one leaves its write out.
    """
    storage, answers = model._storage(), []
    send, asend = storage._send_operation, storage._asend_operation

    def has_turn() -> bool:
        turn_keys, _ = send(*first_key_call(storage.database, model_turn(storage.meta.record_prefix)))
        return bool(turn_keys)

    def after(name: str, answer: Any) -> Any:
        answers.append(answer)
        if name != "atomic" and not has_turn():
            storage._send_operation = send
            contextvars.Context().run(write)
            storage._send_operation = sending
        return answer

    def sending(name: str, *arguments: Any) -> Any:
        return after(name, send(name, *arguments))

    async def asending(name: str, *arguments: Any) -> Any:
        return after(name, await asend(name, *arguments))

    monkeypatch.setattr(storage, "_send_operation", sending)
    monkeypatch.setattr(storage, "_asend_operation", asending)
    return answers

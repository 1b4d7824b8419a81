"""Plays another client, which writes between any two calls of a model."""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from typing import Any

import pytest


def between_calls(monkeypatch: pytest.MonkeyPatch, model: Any, write: Callable[[], object]) -> list[Any]:
    """Call ``write`` after each call but an atomic block. Returns a list that collects the answers."""
    storage, answers = model._storage(), []
    send, asend = storage._send_operation, storage._asend_operation

    def after(name: str, answer: Any) -> Any:
        answers.append(answer)
        if name != "atomic":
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

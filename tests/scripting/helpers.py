"""Builds the call of a script."""

from typing import Any

from django_keyspace.scripting import script_call
from tests.scripting.conftest import LONG_MS


def call(source: str, time_ms: int = LONG_MS) -> Any:
    return script_call(0, "f", sources=[("test.lua", source)], time_ms=time_ms)

"""docs/reference/kyoto-api.md: its examples run on every engine, and its tables match the code."""

import asyncio
from typing import Any

import pytest

from django_keyspace import kyoto
from django_keyspace.dialects.kyoto.misc import COMMANDS
from tests.contract.engines import Place
from tests.support.doc_pages import blocks, codes, read, run_block, table_rows

PAGE = "docs/reference/kyoto-api.md"


@pytest.mark.contract
def test_examples_run(place: Place) -> None:
    namespace: dict[str, Any] = {"__name__": "page", "host": place.location(0)}
    with asyncio.Runner() as runner:
        compared = [
            run_block(block.text, namespace, runner.get_loop())
            for block in blocks(read(PAGE))
            if block.language == "python" and not block.left_out
        ]
    assert len(compared) >= 12 and sum(compared) >= 35


def test_serializers_and_commands_are_those_of_the_code() -> None:
    text = read(PAGE)
    constants = {codes(row[0])[0] for row in table_rows(text, "Constant")}
    assert constants == {name for name in kyoto.__all__ if name.startswith("KT_")}
    commands = {code for row in table_rows(read("docs/reference/ports.md"), "Command") for code in codes(row[0])}
    assert commands == set(COMMANDS)

"""Recognizes pickles without loading them.

Even a pickle that names no function can exhaust the stack or the processor of the process that loads it.
"""

import pickletools
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from django_keyspace._utils.interrupts import reraise_interrupt

_OPCODES_MAX: Final = 1_000
"""Parsing in Python costs about 20 times as much as loading. Bytes that begin with this many valid opcodes count as a pickle."""
_BOOKKEEPING: Final = ("MEMOIZE", "FRAME")
"""These opcodes may stand between the module and the name of a global."""


class Opcode(NamedTuple):
    """One instruction of a pickle."""

    name: str
    argument: object


def parse_pickle(payload: bytes) -> list[Opcode] | None:
    """Return the first opcodes of a pickle, or None if the bytes are not one."""
    if not payload.endswith(b"."):
        return None
    try:
        return _first_opcodes(payload)
    except (ValueError, DeprecationWarning) as error:  # an invalid escape warns, and warnings may be errors
        reraise_interrupt(error)
        return None


def named_globals(opcodes: list[Opcode]) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each class or function that the opcodes spell out."""
    instructions = [opcode for opcode in opcodes if opcode.name not in _BOOKKEEPING]
    for index, opcode in enumerate(instructions):
        if opcode.name == "GLOBAL":
            module, _, name = str(opcode.argument).partition(" ")
            yield module, name
        elif opcode.name == "STACK_GLOBAL":
            # STACK_GLOBAL takes the module and the name from the stack, where the two previous opcodes have put them.
            texts = [
                previous.argument for previous in instructions[index - 2 : index] if isinstance(previous.argument, str)
            ]
            if len(texts) == 2:  # otherwise, one of them comes from the memo
                yield texts[0], texts[1]


def _first_opcodes(payload: bytes) -> list[Opcode]:
    """Return a pickle's opcodes, up to ``_OPCODES_MAX`` of them. Raises ValueError for invalid syntax."""
    opcodes = []
    heights = [0]
    for info, argument, position in islice(pickletools.genops(payload), _OPCODES_MAX):
        _follow_stack(info, heights)
        if info.name == "STOP" and position != len(payload) - 1:
            raise ValueError("something follows the pickle")
        opcodes.append(Opcode(info.name, argument))
    return opcodes


def _follow_stack(info: pickletools.OpcodeInfo, heights: list[int]) -> None:
    """Apply an opcode to the size of the stack. Without this check, a word such as ``test.`` would be a pickle.

    Arguments:
        heights: the number of objects below the first mark, and above each mark.
    Raises:
        ValueError: the stack lacks what the opcode takes.
    """
    if info.name == "MARK":
        heights.append(0)
        return
    operands = len(info.stack_before)
    # The opcode takes the topmost mark with everything above it, and perhaps some operands below it.
    if pickletools.markobject in info.stack_before:
        heights.pop()
        operands = info.stack_before.index(pickletools.markobject)
    elif info.name == "POP" and heights[-1] == 0:  # it discards a mark
        heights.pop()
        operands = 0
    if not heights or heights[-1] < operands:
        raise ValueError(f"{info.name} lacks an operand")
    heights[-1] += len(info.stack_after) - operands

"""Reads the pages of the documentation, and runs their examples."""

import ast
import asyncio
import doctest
import inspect
import re
import types
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]


def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def table_rows(text: str, first: str) -> list[list[str]]:
    """The rows of every table whose first column is headed so, as lists of cells without the heading."""
    rows: list[list[str]] = []
    inside = False
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split("|")] if line.startswith("|") else []
        if not cells:
            inside = False
        elif cells[0] == first:
            inside = True
        elif inside and not set(cells[0]) <= set("-: "):
            rows.append(cells)
    return rows


def codes(cell: str) -> list[str]:
    """The code spans of a cell."""
    return re.findall(r"`([^`]+)`", cell)


@dataclass(frozen=True)
class Block:
    """A fenced block: its language, its text, the line it begins at, and why it is not run, if so."""

    language: str
    text: str
    line: int
    left_out: str = ""


def blocks(text: str) -> Iterator[Block]:
    lines = iter(enumerate(text.splitlines(), 1))
    before = ""
    for number, line in lines:
        if fence := re.match(" *```", line):
            indentation = fence[0][:-3]  # of a block in a list
            body = []
            for _, inner in lines:
                if inner.startswith(fence[0]):
                    break
                body.append(inner.removeprefix(indentation))
            left_out = re.fullmatch(r" *<!-- not run: (.+) -->", before)
            yield Block(line[fence.end() :].strip(), "\n".join(body), number, left_out[1] if left_out else "")
        before = line


_ELLIPSIS = doctest.OutputChecker()
_PROMISE = re.compile(r"#\s*->\s*(.+)$")


class Mismatch(AssertionError):
    """An example has another result than the page says."""


def compare(source: str, value: Any, wanted: str) -> None:
    if not _ELLIPSIS.check_output(f"{wanted}\n", f"{value!r}\n", doctest.ELLIPSIS):
        raise Mismatch(f"{source} is {value!r}, and the page says {wanted}")


def execute(tree: ast.Module, namespace: dict[str, Any], loop: asyncio.AbstractEventLoop) -> None:
    """Execute a module in a namespace; ``await`` may be used at its top level."""
    code = compile(ast.fix_missing_locations(tree), "<page>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if code.co_flags & inspect.CO_COROUTINE:
        loop.run_until_complete(types.FunctionType(code, namespace)())
    else:
        exec(code, namespace)


class _Promises(ast.NodeTransformer):
    """Replaces each ``expression  # -> value`` by a call that compares them where they stand."""

    def __init__(self, text: str) -> None:
        self.lines = text.splitlines()
        self.compared = 0

    def visit_Expr(self, node: ast.Expr) -> ast.Expr:
        promise = _PROMISE.search(self.lines[(node.end_lineno or node.lineno) - 1])
        if promise is None:
            return node
        self.compared += 1
        arguments = [ast.Constant(ast.unparse(node.value)), node.value, ast.Constant(promise[1].strip())]
        call = ast.Call(ast.Name("_compare", ast.Load()), arguments, [])
        return ast.copy_location(ast.Expr(call), node)


def run_block(text: str, namespace: dict[str, Any], loop: asyncio.AbstractEventLoop) -> int:
    """Run a block. The number of results that it promises, all of which held."""
    promises = _Promises(text)
    tree = promises.visit(ast.parse(text))
    namespace["_compare"] = compare
    execute(tree, namespace, loop)
    return promises.compared

"""Worker processes that a benchmark forks, and sends requests through pipes."""

import gc
import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from typing import Any


@contextmanager
def forked_workers(count: int, answer: Callable[[Any], object]) -> Iterator[list[Connection]]:
    """Run workers during a block, which gets their pipes. A worker replies to each request with ``answer(request)``."""
    pipes: list[Connection] = []
    gc.freeze()  # keeps the workers' memory shared
    with ExitStack() as stack:
        for _ in range(count):
            ours, theirs = multiprocessing.Pipe()
            pipes.append(ours)
            worker = multiprocessing.get_context("fork").Process(target=_work, args=(answer, theirs, pipes))
            worker.start()
            theirs.close()
            stack.callback(worker.join)
            stack.callback(ours.close)
        yield pipes


def _work(answer: Callable[[Any], object], pipe: Connection, inherited: list[Connection]) -> None:
    """Answer requests until the pipe closes."""
    # A pipe stays open for as long as any process holds the parent's end.
    for other in inherited:
        other.close()
    with suppress(EOFError, BrokenPipeError, ConnectionResetError, KeyboardInterrupt):
        while True:
            request = pipe.recv()
            pipe.send(answer(request))

"""Runs a procedure with one interruption, and checks that the cluster recovers by itself."""

import asyncio
import logging
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from tests.sim.world import World
from tests.stepwise.hosts import simulated_parts
from tests.stepwise.loop import LoopWorld
from tests.stepwise.procedures import PROCEDURES, Procedure
from tests.stepwise.steps import Fault, Step

SEED = 1
AFTERMATH_MS = 300
"""Steps count for this long after the cluster has settled, since some clean-up follows."""


class Interruption(NamedTuple):
    """A fault just before the last of ``steps``, with which an undisturbed run of the procedure begins."""

    procedure: str
    seed: int
    fault: Fault
    steps: list[Step]

    @property
    def step(self) -> Step:
        return self.steps[-1]

    @property
    def number(self) -> int:
        return len(self.steps) - 1


class _Log(logging.Handler):
    """Passes the nodes' log to the trace, and raises the exceptions that they log as unexpected."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        loop = asyncio._get_running_loop()
        self._world.tell(loop.name if loop else "", record.getMessage())
        if record.exc_info:
            self._world.at(0, None, _raise, record.exc_info[1])


def _raise(error: BaseException) -> None:
    raise error


@contextmanager
def _logging_to(world: World) -> Iterator[None]:
    logger = logging.getLogger("django_keyspace.node")
    level = logger.level
    logger.setLevel(logging.INFO if world.is_traced else logging.ERROR)
    try:
        with patch.multiple(logger, handlers=[_Log(world)], propagate=False):
            yield
    finally:
        logger.setLevel(level)


def run(
    name: str, seed: int = SEED, interruption: Interruption | None = None, say: Callable[[str], None] | None = None
) -> list[Step]:
    """Run a procedure on a new cluster, and check the outcome.

    Arguments:
        name: a key of :data:`PROCEDURES`.
        seed: decides the members' ids, their election timeouts, and which unsynced writes survive.
        interruption: None for an undisturbed run.
        say: takes the lines of a trace.
    Returns:
        The steps up to the interruption.
    """
    make_cluster, make_procedure = PROCEDURES[name]
    world = LoopWorld(seed, say)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="keyspace-stepwise-"))
        stack.enter_context(simulated_parts(world))
        stack.enter_context(_logging_to(world))
        cluster = make_cluster(world, Path(folder))
        stack.callback(cluster.close)
        procedure = make_procedure(cluster)
        procedure.lower_limits(stack)
        procedure.start_cluster()
        procedure.prepare()
        _attempt(procedure, interruption)
        _check_recovery(procedure)
    return cluster.steps.taken


def _attempt(procedure: Procedure, interruption: Interruption | None) -> None:
    cluster = procedure.cluster
    steps = cluster.steps

    def before_step(number: int, step: Step) -> None:
        if interruption is not None and number == interruption.number:
            steps.is_counting = False
            cluster.inflict(interruption.fault, step)

    cluster.run(AFTERMATH_MS)
    steps.before_step = before_step
    steps.is_counting = True
    procedure.attempt()
    cluster.settle()
    cluster.run(AFTERMATH_MS)
    steps.is_counting = False


def _check_recovery(procedure: Procedure) -> None:
    cluster = procedure.cluster
    # Nothing is sent and no election is forced before this, because traffic could hide a stall.
    cluster.settle()
    procedure.check()
    procedure.client.check_values()
    procedure.client.count()
    cluster.settle()
    cluster.world.tell("test", "The procedure is repeated.")
    procedure.repeat()
    for host in cluster.members:
        cluster.world.tell("test", f"{host} is restarted.")
        has_spare = cluster.survives_a_stop
        procedure.stop(host)
        if has_spare:
            procedure.client.count()
        host.start()
        cluster.settle()
    procedure.client.count()
    cluster.settle()
    procedure.client.check_values()


def interruptions_of(name: str, seed: int = SEED) -> list[Interruption]:
    """Run a procedure undisturbed, and return each fault at each of its steps."""
    steps = run(name, seed)
    return [
        Interruption(name, seed, fault, steps[: number + 1])
        for number, step in enumerate(steps)
        for fault in Fault
        if step.admits(fault)
    ]


def check(interruption: Interruption, say: Callable[[str], None] | None = None) -> None:
    """Run a procedure with an interruption. A failure gets a note with the command that shows its trace."""
    name, seed, fault, steps = interruption
    try:
        taken = run(name, seed, interruption, say)
    except BaseException as error:
        error.add_note(f"At the step '{interruption.step}'. To see the events:")
        error.add_note(f"python -m tests.stepwise {name} --fault {fault} --step {interruption.number} --seed {seed}")
        raise
    if taken != steps:
        raise RuntimeError(f"{name} took other steps than in the undisturbed run, so something is not simulated.")

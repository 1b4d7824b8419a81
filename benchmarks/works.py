"""Times single calls, one at a time, so that there is a p99 and untimed work can be done between them."""

from __future__ import annotations

import itertools
import time

from benchmarks import figures
from benchmarks.data import Plan
from benchmarks.measures import Operation

WARM_UP_CALLS_MAX = 20
CLOCK_READINGS = 101


def sample(operation: Operation, limit_ns: int, sample_count_max: int) -> list[int]:
    """Time an operation again and again.

    Arguments: the operation; how long to go on, untimed work included; how many samples are enough.
    Returns: nanoseconds per call, at least one.
    """
    clock = time.perf_counter_ns
    call, before = operation.call, operation.before
    samples: list[int] = []
    stop_at = clock() + limit_ns
    for arguments in itertools.cycle(operation.arguments):
        if before is not None:
            before(*arguments)
        started = clock()
        call(*arguments)
        ended = clock()
        samples.append(ended - started)
        if ended >= stop_at or len(samples) >= sample_count_max:
            return samples
    raise ValueError("an operation needs arguments")


def warm_up(operation: Operation, limit_ns: int) -> None:
    """A few calls that don't count: the processor's caches still hold the backend measured before this one."""
    sample(operation, limit_ns // 5, WARM_UP_CALLS_MAX)


def clock_overhead_ns() -> float:
    """What reading the clock twice adds to a sample, at the present speed of the machine."""
    clock = time.perf_counter_ns
    readings = []
    for _ in range(CLOCK_READINGS):
        started = clock()
        ended = clock()
        readings.append(ended - started)
    return float(sorted(readings)[CLOCK_READINGS // 2])


def batch_of(operation: Operation, plan: Plan) -> list[float]:
    """Warm up, time an operation for one batch, and return microseconds per call."""
    warm_up(operation, plan.batch_ns)
    overhead_ns = clock_overhead_ns()
    return figures.net_of_overhead(sample(operation, plan.batch_ns, plan.sample_count_max), overhead_ns)

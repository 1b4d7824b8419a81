"""Interrupts the procedures of a cluster at every step, or shows the events of one interruption."""

import argparse
import os
import sys
import tempfile
import time
import traceback

from tests.sim.world import Violated
from tests.stepwise.procedures import PROCEDURES
from tests.stepwise.steps import Fault
from tests.stepwise.trial import SEED, check, interruptions_of
from tests.support import memory_folder


def sweep(name: str, fault: Fault | None, seed: int) -> int:
    """Interrupt a procedure at every step, print the failures, and return their number."""
    began_s = time.process_time()
    interruptions = [one for one in interruptions_of(name, seed) if fault in (None, one.fault)]
    failures = 0
    for interruption in interruptions:
        try:
            check(interruption)
        except (Exception, Violated) as error:
            failures += 1
            print(*traceback.format_exception_only(error), sep="", flush=True)
    took_s = time.process_time() - began_s
    print(f"{name}: {len(interruptions)} runs, {failures} failed, {took_s:.0f} s of processor time", flush=True)
    return failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.stepwise", description=__doc__)
    parser.add_argument("procedures", nargs="*", metavar="PROCEDURE", help=f"by default all: {', '.join(PROCEDURES)}")
    parser.add_argument("--fault", type=Fault, choices=list(Fault), help="by default all")
    parser.add_argument("--step", type=int, help="show the events of the run that --fault interrupts at this step")
    parser.add_argument("--seed", type=int, default=SEED, help="decides elections, and which unsynced writes survive")
    options = parser.parse_args()
    if unknown := [name for name in options.procedures if name not in PROCEDURES]:
        parser.error(f"There is no procedure {unknown[0]}. Choose from {', '.join(PROCEDURES)}.")
    if not os.environ.get("TMPDIR") and memory_folder.is_usable():
        tempfile.tempdir = memory_folder.MEMORY  # the stores are flushed at each start and stop
    if options.step is None:
        failures = [sweep(name, options.fault, options.seed) for name in options.procedures or PROCEDURES]
        return int(any(failures))
    if len(options.procedures) != 1 or options.fault is None:
        parser.error("--step needs one procedure and --fault.")
    (name,) = options.procedures
    by_number = {one.number: one for one in interruptions_of(name, options.seed) if one.fault is options.fault}
    if options.step not in by_number:
        parser.error(f"{options.fault} cannot interrupt {name} there. Choose one of the steps {list(by_number)}.")
    check(by_number[options.step], print)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""`python -m tests.sim`: one seed step by step, many seeds with their totals, or a search with fresh ones."""

import argparse
import os
import sys
from itertools import count
from random import SystemRandom
from time import monotonic

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")

from tests.sim.profiles import AIMED
from tests.sim.run import LOGS, Outcome, commit, run_many, run_seed

SEEDS_FOR_KINDS = 300
"""A range of so many seeds, or more, has to show every kind of fault, and every overlap."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--seed", type=int, metavar="N", help="replay one seed and tell what happens")
    what.add_argument("--seeds", metavar="A-B", help="run all seeds from A to B and print totals")
    what.add_argument("--minutes", type=float, metavar="M", help="search with fresh seeds for so long")
    parser.add_argument("--log", choices=list(LOGS), default="bundled", help="who orders the writes (bundled)")
    parser.add_argument("--profile", metavar="NAME", help="one mix of faults only")
    parser.add_argument("--jobs", type=int, default=1, metavar="J", help="processes (1)")
    parser.add_argument(
        "--from", dest="begin", type=float, default=0.0, metavar="S", help="tell nothing before second S"
    )
    parser.add_argument("--to", dest="end", type=float, default=1e9, metavar="S", help="and nothing after second S")
    parser.add_argument("--quiet", action="store_true", help="tell nothing but the end")
    options = parser.parse_args()
    names = [profile.name for _, profile in LOGS[options.log][0].mixes]
    if options.profile not in (None, *names):
        parser.error(f"argument --profile: {options.profile!r} is none of {', '.join(names)}")
    if options.seed is not None:
        return replay(options)
    if options.seeds is not None:
        first, _, last = options.seeds.partition("-")
        seeds = range(int(first), int(last or first) + 1)
        until_s = None
    else:
        first_seed = SystemRandom().randrange(10**6, 10**9)
        print(f"Fresh seeds from {first_seed}, at commit {commit()}", flush=True)
        seeds = count(first_seed)
        until_s = monotonic() + 60 * options.minutes
    totals = run_many(
        seeds, profile=options.profile, log=options.log, jobs=options.jobs, until_s=until_s, tell=tell_failure
    )
    print("\n".join(totals.lines()))
    if totals.failures:
        failed = ", ".join(str(outcome.seed) for outcome in totals.failures[:50])
        print(f"Failed at commit {commit()}: seeds {failed}", file=sys.stderr)
    lacks = bool(totals.missing) and options.profile in (None, AIMED.name) and totals.seeds >= SEEDS_FOR_KINDS
    return 1 if totals.failures or lacks else 0


def replay(options: argparse.Namespace) -> int:
    """Tell what happens in one seed."""

    def say(line: str) -> None:
        if options.begin <= float(line[:11]) <= options.end:
            print(line)

    outcome = run_seed(options.seed, options.profile, None if options.quiet else say, options.log)
    print(
        f"Seed {outcome.seed}, {outcome.profile}, at commit {commit()}: {outcome.virtual_us / 1e6:.1f} virtual seconds, "
        f"{outcome.operations} operations of clients, digest {outcome.digest:08x}"
    )
    if outcome.failure:
        print(outcome.failure)
    return 1 if outcome.failure else 0


def tell_failure(outcome: Outcome) -> None:
    if outcome.failure:
        print(f"FAILED: seed {outcome.seed} (replay: {outcome.replay_command}), commit {commit()}")
        print(outcome.failure[-3000:], flush=True)


if __name__ == "__main__":
    sys.exit(main())

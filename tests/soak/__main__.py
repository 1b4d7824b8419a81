"""``python -m tests.soak --minutes 60``: the long form."""

import argparse
import secrets
import sys
import tempfile
from pathlib import Path

from .folder import FolderReport, FolderSoak
from .run import Report, soak
from .workers import Broken


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak", description="Check every acknowledged write of a node, or on a folder, for long."
    )
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=float, default=60.0, help="How long (default: 60).")
    length.add_argument("--seconds", type=float, help="The same in seconds.")
    parser.add_argument("--folder", action="store_true", help="Processes that share a folder, in the place of a node.")
    parser.add_argument("--seed", type=int, default=None, help="Of all choices; a fresh one if it is not given.")
    options = parser.parse_args()
    seed = secrets.randbits(32) if options.seed is None else options.seed
    seconds = options.seconds if options.seconds is not None else options.minutes * 60
    print(f"Seed {seed}, {seconds:.0f} seconds")
    try:
        with tempfile.TemporaryDirectory(prefix="keyspace-soak-") as folder:
            report: Report | FolderReport
            if options.folder:
                report = FolderSoak(seed, Path(folder)).run(seconds, lambda line: print(line, flush=True))
            else:
                report = soak(seconds, seed, Path(folder) / "n1", say=lambda line: print(line, flush=True))
    except Broken as error:
        print(f"BROKEN: {error}", file=sys.stderr)
        return 1
    print("\n".join(report.lines()))
    return 0


if __name__ == "__main__":
    sys.exit(main())

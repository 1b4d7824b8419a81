"""``python -m tests.soak.bank --minutes 60``: the long form."""

import argparse
import secrets
import sys
import tempfile
from pathlib import Path

from .books import Violation
from .run import run_bank


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak.bank", description="Check the books of a bank whose workers and leader are killed."
    )
    parser.add_argument("--minutes", type=float, default=60.0, help="How long (default: 60).")
    parser.add_argument("--cluster", action="store_true", help="Three nodes, in the place of a folder.")
    parser.add_argument(
        "--seed", type=int, default=secrets.randbits(32), help="Of all choices; by default a fresh one."
    )
    options = parser.parse_args()
    print(f"Seed {options.seed}", flush=True)
    try:
        with tempfile.TemporaryDirectory(prefix="keyspace-bank-") as folder:
            counts = run_bank(options.seed, Path(folder), on_cluster=options.cluster, seconds=options.minutes * 60)
    except Violation as error:
        print(f"BROKEN: {error}", file=sys.stderr)
        return 1
    for name, count in sorted(counts.items()):
        print(f"{name}: {count:,}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

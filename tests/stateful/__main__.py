"""The long mode: ``python -m tests.stateful --minutes 30``."""

import argparse
import logging
import os
import secrets
from time import monotonic

import django

from tests.stateful.run import run


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare the cache with its reference model, on fresh seeds.")
    parser.add_argument("--minutes", type=float, default=1)
    parser.add_argument("--seed", type=int, help="repeat one run")
    parser.add_argument("--node", action="store_true", help="use a node in every run, not in every fifth")
    arguments = parser.parse_args()
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()
    logging.disable()
    if arguments.seed is not None:
        run(arguments.seed, on_node=arguments.node)
        return
    runs, until_s = 0, monotonic() + 60 * arguments.minutes
    while monotonic() < until_s:
        runs += 1
        run(secrets.randbits(32), on_node=arguments.node or runs % 5 == 0)
    print(f"{runs} runs, no finding")


if __name__ == "__main__":
    main()

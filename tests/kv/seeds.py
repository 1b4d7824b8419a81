"""The seeds of generated programs. ``KEYSPACE_ORM_SEEDS`` selects others."""

import os

SEEDS = range(*map(int, os.environ.get("KEYSPACE_ORM_SEEDS", "6").split("-")))

"""Interrupts each procedure of a cluster at every step: see ``docs/internals/simulator.md``."""

"""Mutation tests: each mutation disables one rule, and the test named with it must fail.

``python -m tests.mutate`` tries all of them and prints the table; with ``--seeds N`` it also looks for the first random
schedule that notices. The suite tries them all against their tests (`test_mutations.py`), and those of the runtime
against their checks (`test_runtime_mutations.py`).
"""

"""Fuzzing of everything that parses untrusted bytes.

``targets.py`` has the targets, ``mutate.py`` mutates known inputs, and ``corpus/`` holds saved inputs.
``python -m tests.fuzz`` searches for new ones, guided by coverage; ``test_fuzz.py`` is the short run.
"""

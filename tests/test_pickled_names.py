"""Pickles load although the modules that they name have moved."""

import subprocess
import sys
from importlib import import_module

import pytest

from django_keyspace._utils.pickled_names import MODULES

SCRIPT = r"""
import pickle
found = pickle.loads(b"cdjango_keyspace.backend.kyoto.errors\nProtocolError\n.")
from django_keyspace.kyoto import errors
assert found is errors.ProtocolError
assert errors.__spec__.name == errors.__name__ == "django_keyspace.kyoto.errors"
"""


@pytest.mark.parametrize("name", sorted(MODULES))
def test_both_names_give_the_same_module(name: str) -> None:
    assert import_module(f"django_keyspace.{name}") is import_module(f"django_keyspace.{MODULES[name]}")


def test_a_former_path_that_no_pickle_names_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"django_keyspace\.backend\.levels"):
        import_module("django_keyspace.backend.levels")


def test_in_a_fresh_process() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr

"""The conditions of an atomic block apply to the version of the key that they name."""

from typing import Any

import pytest

from django_keyspace.exceptions import ConditionFailed
from tests.contract.faces import Face

pytestmark = pytest.mark.contract


def holds(face: Face, condition: str, *arguments: Any, version: int) -> bool:
    try:
        with face.block("atomic") as block:
            getattr(block, condition)("key", *arguments, version=version)
    except ConditionFailed:
        return False
    return True


def test_each_condition_looks_at_its_version(face: Face) -> None:
    face.set("key", "text", version=2)
    _, revision = face.get_with_revision("key", version=2)
    for condition in [("require_present",), ("require_value", "text"), ("require_revision", revision)]:
        assert holds(face, *condition, version=2), condition
        assert not holds(face, *condition, version=3), condition
    for condition in [("require_absent",), ("require_revision", 0)]:
        assert not holds(face, *condition, version=2), condition
        assert holds(face, *condition, version=3), condition

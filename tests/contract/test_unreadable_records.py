"""An unreadable cache record counts as missing. A non-evictable one is never overwritten for that reason."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest

from django_keyspace.exceptions import ConditionFailed, NotANumber
from tests.contract.faces import Face

pytestmark = pytest.mark.contract
MakeFace = Callable[..., Face]


def test_reads_leave_the_record_to_processes_that_can_load_it(make_face: MakeFace) -> None:
    old, new = make_face(serializer="json"), make_face()
    old.set("k", ["old"])
    assert (new.get("k"), new.has_key("k"), new.ttl("k"), old.get("k")) == (None, False, 0, ["old"])
    assert new.get_or_set("k", ["new"]) == ["new"] == new.get("k")


def test_a_non_evictable_record_survives_and_is_reported(
    make_face: MakeFace, settings: Any, caplog: pytest.LogCaptureFixture
) -> None:
    durable = make_face(evictable=False)
    durable.set("k", ["order"])
    old_key, settings.SECRET_KEY = settings.SECRET_KEY, "another key"
    for face in (durable, make_face()):
        assert face.has_key("k") and not face.add("k", "new") and not face.cas("k", None, "new")
        assert not face.cas("k", None, "new", revision=face.get_with_revision("k")[1])
        for options in ({}, {"lock": True}, {"stale_timeout": 60}):
            assert face.get_or_set("k", "new", **options) == "new"
        with pytest.raises(NotANumber):
            face.incr("k", default=0)
        with pytest.raises(ConditionFailed), face.block("atomic") as block:
            block.require_absent("k")
    errors = [entry.message for entry in caplog.records if entry.levelno == logging.ERROR]
    assert errors and all("SECRET_KEY_FALLBACKS" in error and "keyspace_resign" in error for error in errors)
    settings.SECRET_KEY_FALLBACKS = [old_key]
    assert durable.get("k") == ["order"]

"""Code written for django-redis runs: its names and arguments, and errors that name the replacement of the others."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from django_keyspace.backend.methods.django_redis import REPLACED
from django_keyspace.exceptions import InvalidArgument, LockNotAcquired
from tests.contract.faces import Face

covers = pytest.mark.covers


@covers("pexpire", "pexpire_at")
def test_timeouts_in_milliseconds(face: Face) -> None:
    face.set("k", 1, None)
    for timeout in (60_000, timedelta(minutes=1)):
        assert face.pexpire("k", timeout) is True and 55 < face.ttl("k") <= 60
    assert face.pexpire("k", None) is True and face.ttl("k") is None
    soon = datetime.now(UTC) + timedelta(minutes=2)
    for when in (soon, int(soon.timestamp() * 1000)):
        assert face.pexpire_at("k", when) is True and 115 < face.ttl("k") <= 121
    assert face.pexpire("missing", 5) is False and face.pexpire_at("missing", soon) is False
    for bad in ("5", float("nan"), True, 10**30):
        with pytest.raises(InvalidArgument):
            face.pexpire("k", bad)


@covers("iter_keys", "delete_pattern")
def test_itersize_is_accepted(face: Face) -> None:
    face.set_many({"a:1": 1, "a:2": 2, "b:1": 3})
    assert face.iter_keys("a:*", itersize=1) == ["a:1", "a:2"]
    assert face.delete_pattern("*:1", itersize=100) == 2
    assert face.keys() == ["a:2"]


def test_locks_with_the_arguments_of_django_redis(face: Face) -> None:
    cache = face.cache
    with cache.lock("job", timeout=30, sleep=0.01, blocking_timeout=5, thread_local=False) as lease:
        assert lease.token
        assert not cache.lock("job", blocking=False).acquire()
        with pytest.raises(LockNotAcquired), cache.lock("job", blocking_timeout=0.05):
            pass


def test_unsupported_names_point_to_their_replacement(face: Face) -> None:
    cache: Any = face.cache
    for name in REPLACED:
        assert not hasattr(cache, name)
        with pytest.raises(AttributeError, match=r"Use |do what pipelines do"):
            getattr(cache, name)

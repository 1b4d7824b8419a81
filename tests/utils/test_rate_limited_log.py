"""Messages of one kind are logged once per interval."""

import logging

import pytest

from django_keyspace._utils import rate_limited_log
from django_keyspace._utils.rate_limited_log import RateLimitedLog


def test_one_message_of_a_kind_per_interval(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100.0
    monkeypatch.setattr(rate_limited_log, "monotonic", lambda: now_s)
    log = RateLimitedLog(logging.getLogger("django_keyspace.test"), 10)
    for number in range(3):
        log.log(logging.WARNING, ("peer", "a"), f"a: {number}")
        log.log(logging.WARNING, ("peer", "b"), f"b: {number}%")
    assert caplog.messages == ["a: 0", "b: 0%"]
    now_s += 10
    log.log(logging.WARNING, ("peer", "a"), "a: 3")
    assert caplog.messages[2:] == ["a: 3 (2 more times meanwhile)"]
    log.forget("peer", "b")
    log.log(logging.WARNING, ("peer", "b"), "b: 3")
    log.log(logging.WARNING, ("peer", "a"), "a: 4")
    assert caplog.messages[3:] == ["b: 3"]

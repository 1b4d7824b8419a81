"""A worker that includes this module polls slowly, and gets SIGTERM during the first poll in which a job has started."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from celery.worker import state

from django_keyspace.celery_broker import Transport

ROUND_TRIP_S = 0.2

starts = Path(os.environ["JOBS_FOLDER"]) / "starts"
real_poll = Transport._poll


def slow_poll(transport: Transport, most: int) -> None:
    real_poll(transport, most)
    time.sleep(ROUND_TRIP_S)
    if starts.read_text() and state.should_stop is None:
        os.kill(os.getpid(), signal.SIGTERM)


Transport._poll = slow_poll

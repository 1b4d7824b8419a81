"""A supervisor with real children, which hang, die and fail to start."""

import os
import signal
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.core.management import call_command

from django_keyspace.store.stores import maintenance
from django_keyspace.task_backend import TimeLimitExceeded, WorkerLost, task_status
from django_keyspace.task_backend.slots import VARIABLE, Phase, Slot
from tests.support.waiting import await_condition, has_ended
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import stored_tasks


def error_classes(result: Any) -> list[type]:
    return [error.exception_class for error in result.errors]


@pytest.mark.slow
def test_processes_run_together_and_are_replaced_after_their_tasks(site: Site, shop: Any) -> None:
    for _ in range(2):
        shop.hold.using(priority=1).enqueue("go")
    last = shop.pause.enqueue(0)
    worker = site.start_worker("--concurrency", "2", "--max-tasks", "1", "--batch")
    await_condition(lambda: len(site.notes()) == 2)
    site.release("go-1")
    assert worker.wait(100) == 0
    assert status_of(last) == "SUCCESSFUL"
    assert len({*map(int, site.notes()), last.return_value, worker.pid}) == 4


@pytest.mark.slow
def test_a_killed_process_is_replaced_without_waiting_for_the_lease(site: Site, shop: Any) -> None:
    site.configure(lease=10_000)
    result = shop.kill_worker.enqueue(99)
    stored_tasks().update(losses=1)
    worker = site.start_worker()
    site.await_status(result, "FAILED")
    assert (error_classes(result), worker.poll()) == ([WorkerLost] * 2, None)
    assert "was killed by SIGKILL" in result.errors[-1].traceback


@pytest.mark.slow
def test_a_task_that_holds_the_gil_keeps_its_lease_and_ends_with_the_supervisor(site: Site, shop: Any) -> None:
    site.configure(lease=0.6)
    result = shop.hold_the_gil.enqueue()
    worker = site.start_worker("--queue-name", "default")
    [process_id] = map(int, await_condition(site.notes))
    lease_ends = set()
    await_condition(lambda: lease_ends.add(stored_tasks().get().due_us) or len(lease_ends) > 4)
    status = task_status()
    assert [(task.id, task.pid) for task in status.running] == [(result.id, process_id)]
    assert [(listed.pid, listed.queue_names) for listed in status.workers] == [(worker.pid, ("default",))]
    worker.kill()
    await_condition(lambda: has_ended(process_id))


@pytest.mark.slow
def test_hung_tasks_end_at_their_limit(site: Site, shop: Any) -> None:
    site.configure(lease=4, time_limit=0.2)
    looping, stuck, exempt = shop.hang_in_a_loop.enqueue(), shop.hang_in_c.enqueue(), shop.pause.enqueue(0.4)
    exit_handler = "import atexit; atexit.register(print, 'exit handler')"
    assert site.start_worker("--concurrency", "1", "--batch", more_settings=exit_handler).wait(100) == 0
    assert list(map(status_of, [looping, stuck, exempt])) == ["FAILED", "FAILED", "SUCCESSFUL"]
    assert (error_classes(looping), error_classes(stuck)) == ([TimeLimitExceeded], [TimeLimitExceeded] * 2)
    assert "in hang_in_a_loop" in looping.errors[0].traceback
    assert "in hang_in_c" in stuck.errors[1].traceback
    assert exempt.return_value != int(site.notes()[0])
    assert site.log().count("exit handler") == 3  # the supervisor, and the two children that no watchdog has ended


def test_limits_apply_without_a_supervisor_too(site: Site, shop: Any) -> None:
    handler = signal.getsignal(signal.SIGALRM)
    results = [shop.hang_briefly.enqueue(), shop.hang_in_a_coroutine.enqueue(), shop.hang_in_a_coroutine.enqueue(True)]
    call_command("keyspace_worker", "--batch", verbosity=0)
    assert list(map(status_of, results)) == ["FAILED"] * 3
    assert list(map(error_classes, results)) == [[TimeLimitExceeded], [TimeLimitExceeded], [TimeoutError]]
    assert "await asyncio.sleep(1000)" in results[1].errors[0].traceback
    assert (site.notes(), signal.getsignal(signal.SIGALRM)) == (["cancelled"], handler)


@pytest.mark.slow
def test_a_child_that_cannot_start_stops_the_command(site: Site) -> None:
    failure = f"import os\nif {VARIABLE!r} in os.environ: raise OSError('Address already in use')"
    assert site.start_worker(more_settings=failure).wait(60) == 1
    assert "pass --concurrency 0" in site.log()
    assert task_status().workers == ()


def test_a_paused_process_leaves_expired_records_to_others(site: Site, monkeypatch: Any) -> None:
    upkeep = caches["records"]._alias_state.safe_engine.store._maintenance
    sweeps = []
    monkeypatch.setattr(upkeep, "_sweep", lambda: sweeps.append(maintenance._is_locking_upkeep_paused))
    for is_paused in (True, False):
        maintenance.pause_locking_upkeep(is_paused)
        upkeep.tick()
    assert sweeps == [False]


@pytest.mark.slow
def test_a_paused_process_deletes_expired_records_if_no_other_does(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr(maintenance, "_is_locking_upkeep_paused", True)
    records = caches["records"]
    store = records._alias_state.safe_engine.store
    count = 2 * maintenance.SWEEP_RECORDS
    records.set_many(dict.fromkeys(map(str, range(count)), 0), timeout=0.01)
    await_condition(lambda: store.counters.expired == count)


@pytest.mark.skipif(sys.platform != "linux" or not os.access("/dev/shm", os.W_OK), reason="needs /dev/shm")
def test_a_slot_needs_no_temporary_folder(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with closing(Slot.create()) as slot:
        assert slot.phase == Phase.STARTING


def test_the_layout_of_a_slot_stays_as_released() -> None:
    sample = b"\x01\x01\x01" + b"\x100123456789abcdef" + b"\x03key".ljust(111, b"\0") + bytes(128)
    with closing(Slot.create()) as slot:
        slot.request_stop()
        slot.enter(Phase.WORKING)
        slot.note_claims([("0123456789abcdef", b"key")])
        os.write(slot.file.fileno(), b"stacks")
        assert (slot.claims(), slot.stacks()) == ([("0123456789abcdef", b"key")], "stacks")
        slot.file.seek(0)
        assert slot.file.read() == sample + b"stacks"

"""The package's threads leave signals to the host."""

import signal
import threading

import pytest

from django_keyspace._platform import call_with_signals_blocked
from django_keyspace._platform.threads import DaemonThread

pytestmark = pytest.mark.skipif(not hasattr(signal, "pthread_sigmask"), reason="Windows has no signal masks")


def blocked() -> set[int]:
    return set(signal.pthread_sigmask(signal.SIG_BLOCK, ()))


def test_a_thread_blocks_signals_except_faults_and_its_starter_keeps_its_mask() -> None:
    masks: list[set[int]] = []
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
    try:
        thread = DaemonThread(target=lambda: masks.append(blocked()))
        thread.start()
        thread.join()
        assert blocked() == {*before, signal.SIGUSR2}
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    assert thread.daemon and {signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGALRM} <= masks[0]
    assert masks[0].isdisjoint({signal.SIGSEGV, signal.SIGBUS, signal.SIGXCPU})


def test_the_mask_is_restored_if_no_thread_can_start() -> None:
    before = blocked()
    with pytest.raises(RuntimeError):
        call_with_signals_blocked(threading.current_thread().start)
    assert blocked() == before

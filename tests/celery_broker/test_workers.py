"""Real workers, which are killed or lose their node."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.testing import running_cluster, running_node
from tests.celery_broker.project import LEASE_S, jobs_alias, make_app
from tests.node.simulated_disk import running_on_a_disk
from tests.support.waiting import WAIT_S, await_condition

celery = pytest.importorskip("celery")
pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


class Site:
    """The sending side of the project, and the workers that it has started."""

    def __init__(self, folder: Path, location: str) -> None:
        self.folder, self.location = folder, location
        self.app = make_app(folder)
        self.note = self.app.tasks["note"]
        self.workers: list[subprocess.Popen[bytes]] = []
        (folder / "starts").touch()

    def start_worker(self, *flags: str) -> subprocess.Popen[bytes]:
        name = f"w{len(self.workers)}"
        command = [sys.executable, "-m", "tests.celery_broker.project", "worker", "-c2", f"-n{name}@test", *flags]
        environment = {**os.environ, "JOBS_LOCATION": self.location, "JOBS_FOLDER": str(self.folder)}
        self.workers.append(subprocess.Popen(command, cwd=ROOT, env=environment, start_new_session=True))
        return self.workers[-1]

    def kill(self, worker: subprocess.Popen[bytes]) -> None:
        if worker.returncode is None:
            os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()

    def starts(self) -> list[str]:
        return (self.folder / "starts").read_text().split()

    def await_start(self, word: str, times: int = 1) -> None:
        await_condition(lambda: self.starts().count(word) >= times, what=f"{word} did not start")

    def await_warning(self, words: str) -> None:
        await_condition(lambda: words in (self.folder / "warnings").read_text(), what=f"{words!r} was not logged")

    def await_empty_broker(self) -> None:
        def is_empty() -> bool:
            keys = caches["jobs"].list_keys("celery:")
            return not any(key.startswith(("celery:held:", "celery:ready:0")) for key in keys)

        await_condition(is_empty, what="jobs are left")


@pytest.fixture
def make_site(settings: Any, store_folder: Path, tmp_path: Path) -> Iterator[Callable[..., Site]]:
    with contextlib.ExitStack() as stack:

        def make_site(location: str = str(store_folder)) -> Site:
            settings.CACHES = {**settings.CACHES, "jobs": jobs_alias(location)}
            site = Site(tmp_path, location)
            stack.callback(site.app.close)
            stack.callback(lambda: [site.kill(worker) for worker in site.workers])
            return site

        yield make_site


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_what_sites_use(make_site: Callable[..., Site], pool: str) -> None:
    site = make_site()
    app, total = site.app, site.app.tasks["total"]
    site.note.apply_async(["purged"], queue="idle")
    site.note.apply_async(["mail"], queue="mail", priority=3)
    worker = site.start_worker(f"--pool={pool}", "--queues=celery,mail", "--task-events", "--without-mingle")
    site.await_start("mail")

    chord = celery.chord([total.s([1, 2]), total.s([3])], total.s(), app=app)
    results = [chord.delay(), (total.s([1]) | total.si([4, 5])).delay(), app.tasks["attempts"].delay()]
    assert [result.get(WAIT_S, interval=0.02) for result in results] == [6, 9, 3]

    app.control.revoke("unwanted")
    inspect = app.control.inspect(["w0@test"], timeout=WAIT_S)
    assert inspect.revoked() == {"w0@test": ["unwanted"]}
    assert inspect.conf()["w0@test"]["broker_url"].startswith("cache://jobs")
    site.note.apply_async(["revoked"], task_id="unwanted")

    with app.connection() as connection:
        assert connection.default_channel.queue_purge("idle") == 1
        receiver = app.events.Receiver(connection)
        receiver.handlers["task-succeeded"] = lambda event: setattr(receiver, "should_stop", True)
        receiver.on_consume_ready = lambda *args, **kwargs: site.note.delay("watched")
        receiver.capture(timeout=WAIT_S)

    if pool == "prefork":
        site.note.apply_async(["endless", "never"], time_limit=0.3)
    site.await_empty_broker()
    worker.terminate()
    assert worker.wait(WAIT_S) == 0
    assert site.starts() == ["mail", "watched", "endless"][: 3 if pool == "prefork" else 2]
    assert caches["jobs"].list_keys("celery:lease:") == []


def test_jobs_return_only_when_their_worker_is_dead(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.note.delay("killed", "go")
    victim = site.start_worker("--without-mingle")
    site.await_start("killed")
    site.note.apply_async(["tomorrow"], countdown=86_400)
    site.note.apply_async(["countdown"], countdown=LEASE_S)
    await_condition(lambda: not caches["jobs"].list_keys("celery:ready:0"))
    site.kill(victim)

    leaving = site.start_worker("--without-mingle")
    site.await_start("killed", times=2)
    site.await_start("countdown")
    site.start_worker("--without-mingle")
    await_condition(lambda: len(caches["jobs"].list_keys("celery:lease:")) == 2)
    leaving.terminate()  # it waits for its job, with no event loop
    site.note.apply_async(["two-leases-later"], countdown=2 * LEASE_S)
    await_condition(lambda: "two-leases-later" in site.starts())
    (site.folder / "go").touch()
    assert leaving.wait(WAIT_S) == 0
    inspect = site.app.control.inspect(["w2@test"], timeout=WAIT_S)
    await_condition(lambda: [job["request"]["args"] for job in inspect.scheduled()["w2@test"]] == [["tomorrow"]])
    assert Counter(site.starts()) == {"killed": 2, "countdown": 1, "two-leases-later": 1}


def test_a_sleeping_signal_handler_does_not_lock_the_folder(make_site: Callable[..., Site]) -> None:
    site = make_site()
    site.app.tasks["stop_in_a_write"].delay()
    site.start_worker("--pool=threads", "--without-mingle")
    site.await_start("handler")
    site.note.delay("sent meanwhile")


def test_the_solo_pool_acknowledges_each_job_and_starts_none_after_sigterm(make_site: Callable[..., Site]) -> None:
    site = make_site()
    for _ in range(7):  # after these, the worker takes several jobs at once
        site.note.apply_async(["tomorrow"], countdown=86_400)
    for word, until in [("done", ""), ("running", "go"), ("next", ""), ("last", "")]:
        site.note.delay(word, until)
    worker = site.start_worker("--pool=solo", "--without-mingle")
    site.await_start("running")
    assert len(caches["jobs"].list_keys("celery:held:")) == 7 + 3
    worker.terminate()
    (site.folder / "go").touch()
    assert worker.wait(WAIT_S) == 0
    assert site.starts() == ["done", "running"]
    with site.app.connection() as connection:
        left = iter(lambda: connection.default_channel.basic_get("celery"), None)
        assert [message.payload[0][0] for message in left] == ["tomorrow"] * 7 + ["next", "last"]


def test_a_warm_shutdown_during_a_poll_repeats_no_job(
    make_site: Callable[..., Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JOBS_STOP_DURING_A_POLL", "1")
    site = make_site()
    names = [f"job{number:02}" for number in range(12)]
    for name in names:
        site.note.delay(name)
    worker = site.start_worker("--without-mingle", "--without-gossip")
    assert worker.wait(WAIT_S) == 0
    with site.app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get("celery"), None)
        left = [message.payload[0][0] for message in messages]
    assert sorted(site.starts() + left) == names


@pytest.mark.node
def test_workers_outlast_an_outage_that_is_longer_than_their_lease(make_site: Callable[..., Site]) -> None:
    with running_node() as node:
        site = make_site(node.location)
        site.note.delay("running", "go")
        workers = [site.start_worker("--without-mingle") for _ in range(2)]
        site.await_start("running")
        await_condition(lambda: len(caches["jobs"].list_keys("celery:lease:")) == 2)
        site.note.delay("finishing", lasts_s=LEASE_S / 2)
        site.await_start("finishing")
        node.stop()
        time.sleep(LEASE_S)  # the length of the outage
        node.start()
        site.note.apply_async(["later"], countdown=LEASE_S)
        site.await_start("later")
        (site.folder / "go").touch()
        site.await_empty_broker()
        assert [worker.poll() for worker in workers] == [None, None]
        assert site.starts() == ["running", "finishing", "later"]


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A node for which workers wait only briefly."""
    monkeypatch.setenv("JOBS_OPTIONS", '{"timeout_ms": 1000}')
    with running_node(durability="commit") as node:
        yield node


@pytest.mark.node
@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(pool, marks=pytest.mark.exhaustive) for pool in ("threads", "solo"))]
)
def test_a_retry_is_sent_after_an_outage(node: Any, make_site: Callable[..., Site], pool: str) -> None:
    site = make_site(node.location)
    site.app.tasks["retry_when_told"].delay()
    site.start_worker(f"--pool={pool}", "--without-mingle", "--without-gossip")
    site.await_start("first")
    node.stop()
    (site.folder / "retry").touch()
    site.await_warning("waits for the store")
    node.start()
    site.await_start("again")
    site.await_empty_broker()
    assert sorted(site.starts()) == ["again", "first", "retried"]


@pytest.mark.node
@pytest.mark.exhaustive
def test_a_chain_continues_after_an_outage(node: Any, make_site: Callable[..., Site]) -> None:
    site = make_site(node.location)
    answer = site.app.tasks["answer"]
    result = (answer.si("ending", "down") | answer.si("next")).delay()
    site.start_worker("--pool=threads", "--without-mingle", "--without-gossip")
    site.await_start("ending")
    node.stop()
    (site.folder / "down").touch()
    site.await_warning("waits for the store")
    node.start()
    site.await_start("next")
    site.await_empty_broker()
    assert site.starts() == ["ending", "next"]
    assert [result.parent.get(WAIT_S), result.get(WAIT_S)] == ["ending", "next"]


@pytest.mark.node
@pytest.mark.parametrize("pool", ["prefork", "threads", pytest.param("solo", marks=pytest.mark.exhaustive)])
def test_a_thread_of_a_task_waits_for_the_store(
    node: Any, make_site: Callable[..., Site], monkeypatch: pytest.MonkeyPatch, pool: str
) -> None:
    monkeypatch.setenv("JOBS_OPTIONS", '{"timeout_ms": 1000}')
    site = make_site(node.location)
    site.app.tasks["send_from_a_thread"].delay("down")
    site.start_worker(f"--pool={pool}", "--without-mingle", "--without-gossip")
    site.await_start("sender")
    node.stop()
    (site.folder / "down").touch()
    site.await_warning("waits for the store")
    node.start()
    site.await_start("sent")


@pytest.mark.node
@pytest.mark.exhaustive
def test_discarding_a_job_in_an_outage_repeats_no_other(node: Any, make_site: Callable[..., Site]) -> None:
    site = make_site(node.location)
    site.note.delay("running", "go")
    site.note.delay("ending", "down")
    unwanted = site.app.tasks["answer"].delay("unwanted")
    site.start_worker("--without-mingle", "--without-gossip")
    await_condition(lambda: len(site.starts()) == 2 and len(caches["jobs"].list_keys("celery:held:")) == 3)
    assert site.app.control.revoke(unwanted.id, destination=["w0@test"], reply=True, timeout=WAIT_S)
    node.stop()
    (site.folder / "down").touch()
    site.await_warning("waits for the store")
    node.start()
    site.note.delay("later")
    site.await_start("later")
    (site.folder / "go").touch()
    site.await_empty_broker()
    assert sorted(site.starts()) == ["ending", "later", "running"]


@pytest.mark.node
@pytest.mark.skipif(sys.platform != "linux", reason="the simulated disk reads /proc")
def test_power_cuts_of_a_node_with_default_flags_lose_no_job_and_no_result(
    make_site: Callable[..., Site], settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_on_a_disk(tmp_path) as disk:
        site = make_site(disk.node.location)
        settings.CACHES = {**settings.CACHES, "jobs": jobs_alias(site.location, durability="commit", timeout_ms=60_000)}
        monkeypatch.setenv("JOBS_OPTIONS", '{"durability": "commit"}')
        site.start_worker("--without-mingle", "--without-gossip")
        results = {}
        for cut in range(3):
            words = [f"job-{cut}-{number}" for number in range(15)]
            results |= {word: site.app.tasks["answer"].delay(word) for word in words[:10]}
            site.await_start(words[0])
            # The cut finds some jobs finished, some running, and some just sent.
            results |= {word: site.app.tasks["answer"].delay(word) for word in words[10:]}
            disk.cut_power()
        site.await_empty_broker()
        assert set(site.starts()) == set(results)
        assert [result.get(WAIT_S, interval=0.02) for result in results.values()] == list(results)


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.parametrize("store", ["folder", "node", "cluster"])
def test_2000_jobs_survive_kills(make_site: Callable[..., Site], store: str) -> None:
    with contextlib.ExitStack() as stack:
        servers = {"node": running_node, "cluster": running_cluster}
        server = stack.enter_context(servers[store]()) if store in servers else None
        site = make_site(server.location) if server else make_site()
        for number in range(2000):
            site.note.delay(number, lasts_s=0.02)
        survivor, victim = site.start_worker(), site.start_worker()
        for number in range(1, 4):
            site.app.control.ping([f"w{number}@test"], timeout=5)
            await_condition(lambda: len(site.starts()) > 400 * number, 300)  # noqa: B023
            site.kill(victim)
            victim = site.start_worker()
            if server and number < 3:
                node = server.leader() if store == "cluster" else server
                node.stop() if number == 1 else node.kill()
                node.start()
        await_condition(lambda: len(site.starts()) >= 2000, 300)
        site.await_empty_broker()
        assert survivor.poll() is None
        starts = Counter(site.starts())
        print(f"{starts.total() - 2000} jobs started twice.")
        assert set(starts) == set(map(str, range(2000)))
        assert starts.total() <= 2000 + 3 * 8  # what the killed workers had not acknowledged

"""A site's tests, in this order. Each checks that it starts empty, and leaves data or damage for the next."""

import signal

import pytest
from django.core.cache import cache, caches
from django.test import TestCase, TransactionTestCase
from shop.models import Player

records = caches["records"]
locations = []


@pytest.fixture(scope="module", autouse=True)
def veteran(django_db_setup):
    Player.objects.create(name="veteran")


def use_the_site():
    assert cache.get("visits") is None
    assert [each.incr("visits", default=0, timeout=None) for each in (cache, records)] == [1, 1]
    assert (cache.get("visits"), caches["records"].get("visits"), caches["twin"].get("visits")) == (1, 1, 1)
    assert cache.lock("job", timeout=600).acquire(blocking=False)
    cache.set("later", 1, None)
    assert cache.ttl("later") is None
    cache.delete("later")
    cache.set_expiry("later", 600)
    assert Player.objects.filter(name="veteran", score=0).update(score=1) == 1
    Player.objects.create(name="newcomer")


@pytest.mark.parametrize("turn", range(3))
def test_one_cluster_serves_all(keyspace_cluster, turn):
    use_the_site()
    status = keyspace_cluster.ask(keyspace_cluster.leader().node_id, "status")
    assert all(status["records_by_database"][:2]) and status["model_records_by_database"][1]
    locations.append(keyspace_cluster.location)
    assert len(set(locations)) == 1


@pytest.fixture
def stock():
    records.set("stock", 5)


def test_the_leader_is_killed(stock, keyspace_cluster):
    assert records.get("stock") == 5
    use_the_site()
    keyspace_cluster.leader().kill()
    assert records.incr("visits") == 2
    assert Player.objects.get(name="newcomer")


def test_all_nodes_are_killed(settings, keyspace_cluster):
    use_the_site()
    options = {"on_error": "miss", "timeout_ms": 200}
    settings.CACHES = settings.CACHES | {"default": settings.CACHES["default"] | {"OPTIONS": options}}
    for node in keyspace_cluster.nodes.values():
        node.kill()
    cache.set("visits", 7)
    assert cache.get("visits") is None


def test_other_tests_stay_on_folders():
    use_the_site()


def test_two_nodes_are_frozen(keyspace_cluster):
    use_the_site()
    for node in keyspace_cluster.followers():
        node.send_signal(signal.SIGSTOP)


@pytest.mark.usefixtures("keyspace_cluster")
class TestOfDjango(TestCase):
    def test_first(self):
        use_the_site()

    test_second = test_first


class TestWithoutAMajority(TestCase):
    @pytest.fixture(autouse=True)
    def _cluster(self, keyspace_cluster):
        self.cluster = keyspace_cluster

    def test_the_followers_are_killed(self):
        use_the_site()
        for node in self.cluster.followers():
            node.kill()


class TestWithoutNodes(TransactionTestCase):
    @pytest.fixture(autouse=True)
    def _outage(self, keyspace_cluster):
        use_the_site()
        for node in keyspace_cluster.nodes.values():
            node.kill()

    def test_a_fixture_has_killed_all_nodes(self):
        pass


def test_the_folders_kept_their_objects():
    assert Player.objects.get(name="veteran").score == 0
    assert not Player.objects.filter(name="newcomer").exists()

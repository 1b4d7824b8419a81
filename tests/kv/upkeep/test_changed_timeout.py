"""``Meta.timeout`` applies to new objects, and ``keyspace_reindex`` says how many stored ones will outlive it."""

import pytest

from tests.kv.changed_classes import alone as alone
from tests.kv.changed_classes import define, run

pytestmark = pytest.mark.usefixtures("alias")
DAY_S = 86400


@pytest.mark.parametrize("flags", [(), ("--dry-run",)])
def test_it_counts_them_and_keeps_their_expiry(flags: tuple[str, ...]) -> None:
    item = define()
    for timeout in (None, 30 * DAY_S, 2 * DAY_S, DAY_S, 3600):
        item().save(timeout=timeout)
    item = define({"timeout": DAY_S})
    item.objects.create()
    output = run("changed.Item", *flags)
    assert "changed.Item: keeping the expiry of 3 objects that will outlive Meta.timeout" in output
    days_left = [obj.ttl() and round(obj.ttl() / DAY_S) for obj in item.objects.order_by("pk")]
    assert days_left == [None, 30, 2, 1, 0, 1]
    for obj in item.objects.all():
        obj.touch()
    assert "timeout" not in run("changed.Item", *flags)


def test_a_model_without_a_timeout_has_none() -> None:
    item = define()
    item().save()
    item().save(timeout=DAY_S)
    assert "timeout" not in run("changed.Item")

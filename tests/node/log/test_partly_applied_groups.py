"""A transaction that has room for only some entries of its group."""

from tests.node.log.test_applier import Bench, entry


def test_entries_that_a_transaction_had_no_room_for_keep_their_order() -> None:
    bench = Bench()
    apply_all = bench.apply
    bench.apply = lambda entries: apply_all(entries[:2])
    bench.applier.put([entry(index) for index in range(1, 6)])
    assert bench.applied_groups == [[1, 2], [3, 4], [5]]
    assert bench.told == [(index, [f"{index}.0"]) for index in range(1, 6)]

"""Walks over key ranges: what they ask for after each answer, until the range ends."""

from django_keyspace.operations import AFTER, PAGE_ROWS_MAX
from django_keyspace.operations.range_scans import RangeCount, RangeScan


def test_scan_continues_after_the_last_key_of_a_page() -> None:
    scan = RangeScan(1, b"p", b"pa", True, page_rows=2)
    calls = iter(scan)
    assert next(calls) == ("list", 1, b"p", b"pa", True, True, 2, False)
    assert scan.take(([b"pb", b"pc"], True)) == [b"pb", b"pc"]
    assert next(calls) == ("list", 1, b"p", b"pc", AFTER, True, 2, False)
    assert scan.take(([b"pd"], False)) == [b"pd"]
    assert (list(calls), scan.more) == ([], False)


def test_a_scan_asks_for_no_more_rows_than_its_limit() -> None:
    scan = RangeScan(0, forward=False, limit=PAGE_ROWS_MAX + 1, with_values=True)
    calls = iter(scan)
    assert next(calls) == ("list", 0, b"", b"", False, False, PAGE_ROWS_MAX, True)
    rows = [(b"%04d" % number, b"record") for number in range(PAGE_ROWS_MAX, 0, -1)]
    assert scan.take((rows, True)) == rows
    assert next(calls) == ("list", 0, b"", b"0001", AFTER, False, 1, True)
    scan.take(([(b"0000", b"record")], True))
    assert (list(calls), scan.more) == ([], True)
    assert list(RangeScan(0, limit=0)) == []


def test_a_page_may_be_empty_before_the_end() -> None:
    scan = RangeScan(0, b"p")
    for turn, call in enumerate(scan):
        assert call == ("list", 0, b"p", b"", False, True, PAGE_ROWS_MAX, False)
        scan.take(([], turn == 0))
    assert not scan.more


def test_a_count_adds_up_slices() -> None:
    total = RangeCount(1, b"p", b"pa", True, limit=5)
    calls = iter(total)
    assert next(calls) == ("count", 1, b"p", b"pa", True, True, 5)
    total.take((3, b"pd"))
    assert next(calls) == ("count", 1, b"p", b"pd", AFTER, True, 2)
    total.take((2, None))
    assert (list(calls), total.number) == ([], 5)
    assert list(RangeCount(0, limit=0)) == []

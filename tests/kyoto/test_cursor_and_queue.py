"""Cursors and queues."""

import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from django_keyspace.exceptions import InvalidArgument, KeyspaceError, KeyTooLong, WrongType
from django_keyspace.kyoto import KT_JSON, KT_NONE, KT_PICKLE, KyotoTycoon, Queue

Make = Callable[..., Any]


@pytest.fixture
def filled(db: KyotoTycoon) -> KyotoTycoon:
    db.set_bulk({key: key.upper() for key in ("a", "b", "c", "e")})
    return db


def test_a_cursor_walks_both_ways(filled: KyotoTycoon) -> None:
    cursor = filled.cursor()
    assert (cursor.key(), cursor.value(), cursor.get()) == (None, None, None)
    assert not cursor.is_valid() and not cursor.step() and not cursor.step_back()
    assert cursor.jump() and cursor.get() == ("a", "A")
    assert cursor.step() and cursor.key() == "b"
    assert cursor.jump("d") and cursor.key() == "e"
    assert not cursor.step() and cursor.get() is None
    assert not cursor.jump("f")
    assert cursor.jump_back() and cursor.key() == "e"
    assert cursor.jump_back("d") and cursor.key() == "c"
    assert cursor.step_back() and cursor.key() == "b"
    assert cursor.step_back() and cursor.key() == "a"
    assert not cursor.step_back()
    assert not cursor.jump_back("A")


def test_reading_can_step(filled: KyotoTycoon) -> None:
    cursor = filled.cursor()
    cursor.jump()
    assert [cursor.key(step=True), cursor.value(step=True), cursor.get(step=True)] == ["a", "B", ("c", "C")]
    assert cursor.key() == "e"


@pytest.mark.parametrize("value", ["", 0, False, None, []], ids=repr)
def test_a_cursor_steps_over_a_false_value(tycoon: Make, value: Any) -> None:
    db = tycoon(serializer=KT_JSON)
    db.set_bulk(dict.fromkeys("abcde", value))
    assert list(db.cursor()) == [(key, value) for key in "abcde"]
    cursor = db.cursor()
    cursor.jump()
    assert [cursor.value(step=True), cursor.key(step=True), cursor.get(step=True)] == [value, "b", ("c", value)]
    assert (cursor.seize(), cursor.key()) == (("d", value), "e")


def test_iterating_a_cursor(filled: KyotoTycoon) -> None:
    assert list(filled.cursor()) == [("a", "A"), ("b", "B"), ("c", "C"), ("e", "E")]
    with filled.cursor() as cursor:
        cursor.jump("c")
        assert [key for key, _ in cursor] == ["c", "e"]
    assert list(filled.cursor(db=1)) == []


def test_writing_through_a_cursor(filled: KyotoTycoon) -> None:
    cursor = filled.cursor()
    assert not cursor.set_value("x") and not cursor.remove() and cursor.seize() is None
    cursor.jump("b")
    assert cursor.set_value("new", expire_time=100) and filled["b"] == "new"
    ttl = filled.ttl("b")
    assert ttl is not None and 90 < ttl <= 100
    assert cursor.set_value("newer", step=True) and cursor.key() == "c" and filled.ttl("b") == -1
    assert cursor.remove() and cursor.key() == "e" and "c" not in filled
    assert cursor.seize() == ("e", "E") and not cursor.is_valid()
    assert filled.keys() == ["a", "b"]


def test_a_row_that_others_have_deleted(filled: KyotoTycoon) -> None:
    cursor = filled.cursor()
    cursor.jump("b")
    filled.remove("b")
    assert not cursor.set_value("x") and "b" not in filled
    assert not cursor.remove() and cursor.key() == "c"
    filled.remove("c")
    assert cursor.get() == ("e", "E")
    filled.remove("e")
    assert cursor.seize() is None and not cursor.is_valid()


def test_backward_cursor_keeps_its_direction_after_a_removed_row(filled: KyotoTycoon) -> None:
    cursor = filled.cursor()
    cursor.jump_back("c")
    assert cursor.remove() and cursor.key() == "b"
    assert cursor.seize() == ("b", "B") and cursor.key() == "a"
    cursor.jump("e")
    cursor.step_back()
    filled.remove("a")
    assert not cursor.is_valid()


def test_next(filled: KyotoTycoon) -> None:
    cursor = filled.cursor()
    assert next(cursor, None) is None
    cursor.jump("b")
    assert [next(cursor), next(cursor), next(cursor), next(cursor, None)] == [("b", "B"), ("c", "C"), ("e", "E"), None]
    assert (cursor.jump(), cursor.close(), cursor.close()) == (True, True, False)


def test_a_cursor_jumps_to_the_key_0(db: KyotoTycoon) -> None:
    db.set_bulk({"!": "", "0": "", "a": ""})
    with db.cursor() as cursor:
        assert (cursor.jump(0), cursor.key(), cursor.jump_back(0), cursor.key()) == (True, "0", True, "0")
    assert not cursor.is_valid()


# --- Queue ------------------------------------------------------------------------------------------------------------


def test_first_in_first_out(db: KyotoTycoon) -> None:
    queue = Queue(db, "jobs")
    assert [queue.add("a"), queue.add("b")] == [1, 2]
    assert queue.extend(["c", "d", "e"]) == 3 and queue.extend([]) == 0
    assert len(queue) == queue.count() == 5 and queue
    assert (queue.peek(), queue.peek(2), queue.rpeek(), queue.rpeek(2)) == ("a", ["a", "b"], "e", ["e", "d"])
    assert (queue.pop(), queue.rpop(), queue.pop(2), queue.pop(9)) == ("a", "e", ["b", "c"], ["d"])
    assert (queue.pop(), queue.rpop(), queue.peek(), queue.pop(2), len(queue), bool(queue)) == (
        None,
        None,
        None,
        [],
        0,
        False,
    )
    assert queue.add("f") == 6  # numbers go on


def test_clearing_a_queue(db: KyotoTycoon) -> None:
    queue = Queue(db, "jobs")
    queue.extend("abc")
    db["jobs2"] = "other"
    assert queue.clear() == 3 and queue.clear() == 0
    assert db.keys() == ["jobs2"]
    assert queue.add("x") == 1


def test_removing_items(db: KyotoTycoon) -> None:
    queue = Queue(db, "jobs")
    queue.extend("abcabcab")
    assert queue.remove("a", 1) == 1 and queue.peek(9) == list("bcabcab")
    assert queue.rremove("b", 2) == 2 and queue.peek(9) == list("bcaca")
    assert queue.remove("c") == 2 and queue.remove("x") == 0 and queue.remove("a", 0) == 0
    assert queue.rremove("a", -1) == 2 and queue.pop(9) == ["b"]


def test_queues_are_isolated(db: KyotoTycoon) -> None:
    first, second, other = Queue(db, "q"), Queue(db, "q2"), Queue(db, "q", db=1)
    first.add("1"), second.add("2"), other.add("3")
    assert (first.peek(9), second.peek(9), other.peek(9)) == (["1"], ["2"], ["3"])


@pytest.mark.parametrize(
    ("serializer", "items"), [(KT_JSON, [{"a": 1}, None]), (KT_PICKLE, [{1}, (2,)]), (KT_NONE, [b"\xff"])]
)
def test_items_of_any_serializer(serializer: str, items: list[Any], tycoon: Make) -> None:
    queue = Queue(tycoon(serializer=serializer), "jobs")
    queue.extend(items)
    assert queue.remove(items[-1]) == 1
    assert queue.pop(9) == items[:-1]


def test_an_item_that_cannot_be_read_stays(db: KyotoTycoon) -> None:
    queue = Queue(db, "jobs")
    queue.add(b"\xff")
    with pytest.raises(WrongType):
        queue.pop()
    assert len(queue) == 1


def test_a_long_queue(db: KyotoTycoon) -> None:
    queue = Queue(db, "jobs")
    assert queue.extend(map(str, range(2300))) == 2300
    assert queue.count() == 2300
    assert queue.pop(2100) == list(map(str, range(2100)))
    assert queue.rpop(300) == list(map(str, range(2299, 2099, -1)))


def test_many_producers_and_consumers(db: KyotoTycoon) -> None:
    """Nothing is lost, and nothing comes twice."""
    queue = Queue(db, "jobs")
    taken: list[str] = []
    failures: list[KeyspaceError] = []
    left = threading.Semaphore(0)

    def produce(name: str) -> None:
        for number in range(25):
            queue.add(f"{name}{number}")

    def consume() -> None:
        try:
            while len(taken) < 75:
                item = queue.pop()
                if item is not None:
                    taken.append(item)
        except KeyspaceError as error:
            failures.append(error)
        finally:
            left.release()

    threads = [threading.Thread(target=produce, args=(name,)) for name in "abc"]
    threads += [threading.Thread(target=consume) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures
    assert sorted(taken) == sorted(f"{name}{number}" for name in "abc" for number in range(25))
    assert queue.count() == 0


def test_removing_reads_up_to_the_last_match_and_deletes_in_bulk(db: KyotoTycoon) -> None:
    queue = Queue(db, "jobs")
    queue.extend(["a", "b"] * 1_500)
    with patch.object(db, "_read", wraps=db._read) as read, patch.object(db, "_write", wraps=db._write) as write:
        assert (queue.remove("b", 50), queue.rremove("a", 50)) == (50, 50)
    assert (read.call_count, write.call_count) == (2, 2)
    assert (queue.remove("a", 700), queue.remove("b"), len(queue)) == (700, 1_450, 750)


def test_a_queue_of_false_items_in_database_0(tycoon: Make) -> None:
    db = tycoon(serializer=KT_JSON)
    queue = Queue(db, "jobs", db=0)
    assert queue.extend([0, "", None, False, 0]) == 5
    assert (db.count(0), db.count()) == (6, 0)
    assert (queue.peek(), queue.remove(0), queue.pop(), queue.pop(2)) == (0, 2, "", [None, False])
    with pytest.raises(InvalidArgument):
        queue.remove(0, -2)


def test_the_longest_name_of_a_queue(db: KyotoTycoon) -> None:
    assert len(Queue(db, "q" * 1011)) == 0
    with pytest.raises(KeyTooLong):
        Queue(db, "q" * 1012)

"""The functions that build and take apart ``once``, ``at`` and ``set`` agree with the table of operations."""

from typing import Any

from django_keyspace.operations import (
    OPERATIONS,
    Call,
    is_retry,
    presence_of,
    unwrap,
    unwrap_once,
    wrap_once,
    write_id_of,
)

SET = ("set", 0, b"key", (1, 0, b"value"), 5_000, "absent")
GET = ("get", 0, b"key")
AT = ("at", "dirty", 7, 100, GET)
SESSION = b"s" * 16


def by_name(call: Call) -> dict[str, Any]:
    return dict(zip((name for name, _ in OPERATIONS[call[0]].parameters), call[1:], strict=True))


def test_a_wrapped_write_has_the_arguments_of_the_table() -> None:
    call = wrap_once((SESSION, 9, 4, True), SET, b"result")
    assert by_name(call) == dict(session=SESSION, sequence=9, lowest=4, again=True, call=SET, answer=b"result")  # noqa: C408
    assert write_id_of(call) == (SESSION, 9, 4, True)
    assert unwrap_once(call) is unwrap(call) is SET
    assert is_retry(call) and not is_retry(wrap_once((SESSION, 9, 4, False), SET))


def test_only_unwrap_looks_inside_a_read_with_a_level() -> None:
    assert unwrap(AT) is by_name(AT)["call"] is GET
    assert unwrap_once(AT) is AT


def test_other_calls_are_left_alone() -> None:
    for call in (SET, GET):
        assert unwrap(call) is unwrap_once(call) is call
        assert write_id_of(call) is None and not is_retry(call)
    assert presence_of(SET) == by_name(SET)["presence"] == "absent"
    assert presence_of(GET) is None

"""Errors name the limit or the library that caused them."""

import lmdb
import pytest

from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.operations import Limits, check_call
from django_keyspace.scripting import script_call
from django_keyspace.store.errors import explain


@pytest.mark.parametrize(
    "message",  # from lmdb 3.0.0, built against Debian's liblmdb 0.9.24
    [
        "lib_version=1: this build has no LMDB 1.x engine.",
        "/srv/cache: LMDB data format v3 is not supported by this build.",
    ],
)
def test_a_build_without_lmdb_1_is_told_to_reinstall(message: str) -> None:
    advice = str(explain(lmdb.Error(message), "/srv/cache"))
    assert "needs LMDB 1.0" in advice and "pip install" in advice and "disk" not in advice


def test_the_fixed_limit_of_script_arguments_names_no_option() -> None:
    with pytest.raises(ValueTooLarge, match="fixed limit of 8,388,608") as raised:
        check_call(script_call(0, "exec", [bytes(2**23)]), Limits())
    assert "value_bytes_max" not in str(raised.value)

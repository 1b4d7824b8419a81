"""What reads and writes of a folder rely on to be quick."""

import gc
from pathlib import Path

from django_keyspace.store import Store
from tests.store.helpers import got, put, small_options


def test_a_store_has_no_dictionary_of_its_own(tmp_path: Path) -> None:
    """CPython stores about thirty attributes inline. With more, every attribute access is slower."""
    store = Store(str(tmp_path / "store"), small_options())
    put(store, b"k", b"v")
    assert got(store, b"k") == b"v"
    assert not any(isinstance(found, dict) and "gate" in found for found in gc.get_referents(store))
    store.shutdown()

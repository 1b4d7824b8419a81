"""Files whose blocks are allocated in advance."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from django_keyspace.store.files import disk_space


@pytest.mark.parametrize(
    "replace",
    [partial(disk_space.create_with_room, size_bytes=4096), disk_space.replace_if_copied_on_write],
    ids=["created", "copied"],
)
def test_an_interrupt_just_after_the_rename_reaches_the_caller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replace: Callable[[str], None]
) -> None:
    path = tmp_path / "lock.mdb"
    path.write_bytes(bytes(4096))
    replace_file = disk_space.replace_file

    def interrupted(source: str, target: str) -> None:
        replace_file(source, target)
        raise KeyboardInterrupt

    # As on btrfs, only an empty file accepts the flag.
    monkeypatch.setattr(disk_space, "disable_copy_on_write", lambda descriptor: not os.fstat(descriptor).st_size)
    monkeypatch.setattr(disk_space, "replace_file", interrupted)
    with pytest.raises(KeyboardInterrupt):
        replace(str(path))
    assert os.listdir(tmp_path) == [path.name]

"""Files, addresses and sizes as people write them: understood, or refused by a message that names the cause and the remedy."""

import os
import stat
import tempfile
import threading
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._utils.quoting import printable, shown
from django_keyspace._utils.textfiles import decode_text, plain_secret, read_text
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.protocol.addresses import Endpoint, parse_address
from django_keyspace.protocol.locations import parse_store_location
from django_keyspace.tools.output.files import writing
from tests.support import memory_folder

# --- Text files


def test_text_from_any_editor_is_read(tmp_path: Path) -> None:
    file = tmp_path / "some.lua"
    for data in ("é\n".encode(), b"\xef\xbb\xbf" + "é\n".encode()):
        file.write_bytes(data)
        assert read_text(file, "The script") == "é\n"


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ("a\nZürich".encode("cp1252"), r"is not UTF-8: line 2 has the byte 0xfc\. Save it as UTF-8"),
        ("Zürich".encode("utf-16"), "is not UTF-8: line 1"),
        ("plain".encode("utf-16-le"), "null bytes"),
        (b"x" * 1_000_001, "more than 1,000,000 bytes"),
    ],
)
def test_invalid_text_is_refused_by_name(tmp_path: Path, data: bytes, words: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(data)
    with pytest.raises(ConfigurationError, match=words) as caught:
        read_text(file, "The file")
    assert str(caught.value).startswith(f"The file {file}")


def test_a_file_that_cannot_be_read(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="cannot be read: No such file"):
        read_text(tmp_path / "none", "The file")
    with pytest.raises(ConfigurationError, match="cannot be read: Is a directory"):
        read_text(tmp_path, "The file")
    assert decode_text(b"", "x") == ""


def test_secrets_of_any_editor() -> None:
    secret = b"EXAMPLE-ONLY-0123456789abcdef"
    forms = [secret, secret + b"\r\n", b"\xef\xbb\xbf" + secret + b"\n"]
    assert {plain_secret(form) for form in forms} == {secret}
    assert plain_secret(b"\xff\xfe\x00\xd8\x01") == b"\xff\xfe\x00\xd8\x01"  # random bytes stay as they are


# --- Files that commands write


def write(path: Path, text: str = "new") -> None:
    with writing(path) as stream:
        stream.write(text)


def test_writing_preserves_links_and_permissions(tmp_path: Path) -> None:
    target, link, other, private = (tmp_path / name for name in ("target", "link", "other", "private"))
    target.write_text("old and longer")
    link.symlink_to(target)
    os.link(target, other)
    write(link)
    assert link.is_symlink() and target.read_text() == other.read_text() == "new"
    private.write_text("old")
    private.chmod(0o600)
    write(private)
    assert private.read_text() == "new" and stat.S_IMODE(private.stat().st_mode) == 0o600
    write(tmp_path / "made")
    assert stat.S_IMODE((tmp_path / "made").stat().st_mode) == 0o600
    assert sorted(path.name for path in tmp_path.iterdir()) == ["link", "made", "other", "private", "target"]


@pytest.mark.parametrize(("mode", "is_replaced"), [(0o600, True), (0o640, False)])
def test_writing_without_chmod_keeps_the_mode(
    mode: int, is_replaced: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object, **options: object) -> None:
        raise PermissionError

    file = tmp_path / "file"
    file.write_text("old")
    file.chmod(mode)
    os.utime(file, (0, 0))
    inode = file.stat().st_ino
    monkeypatch.setattr(os, "chmod", refuse)
    write(file)
    assert file.read_text() == "new"
    assert stat.S_IMODE(file.stat().st_mode) == mode
    assert file.stat().st_mtime > 0
    assert (file.stat().st_ino != inode) == is_replaced, "a rename is atomic, unlike writing in place"


def test_writing_to_a_pipe(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    read: list[str] = []
    reader = threading.Thread(target=lambda: read.append(pipe.read_text()))
    reader.start()
    write(pipe)
    reader.join()
    assert read == ["new"] and stat.S_ISFIFO(pipe.stat().st_mode)


def test_writing_to_a_file_that_the_shell_has_opened(tmp_path: Path) -> None:
    with (tmp_path / "redirected").open("w+") as redirected:
        write(Path(f"/dev/fd/{redirected.fileno()}"))
        redirected.seek(0)
        assert redirected.read() == "new"


@pytest.mark.skipif(not memory_folder.is_usable(), reason="needs /dev/shm")
def test_a_file_in_shared_memory_is_no_device() -> None:
    with tempfile.TemporaryDirectory(dir=memory_folder.MEMORY) as folder:
        test_a_write_that_fails_changes_nothing(Path(folder))


def test_a_write_that_fails_changes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    with pytest.raises(RuntimeError), writing(file) as stream:
        stream.write("new")
        raise RuntimeError
    assert file.read_text() == "old" and list(tmp_path.iterdir()) == [file]
    with pytest.raises(OSError, match="No such file"):
        write(tmp_path / "no" / "folder")


# --- Locations


@pytest.mark.parametrize(
    ("location", "wanted"),
    [
        ("127.0.0.1:7080", "keyspace://127.0.0.1:7080/0"),
        (" localhost:7080 ", "keyspace://localhost:7080/0"),
        ("10.0.0.1:7080, 10.0.0.2:7080", "keyspace://10.0.0.1:7080,10.0.0.2:7080/0"),
        ("10.0.0.1:7080;10.0.0.2:7080\n", "keyspace://10.0.0.1:7080,10.0.0.2:7080/0"),
        ("10.0.0.1", "keyspace://10.0.0.1:7080/0"),
        ("[::1]:7081", "keyspace://[::1]:7081/0"),
        ("KEYSPACE://a:1 , b:2/3 ", "keyspace://a:1,b:2/3"),
        (["a:1 ", " b:2"], "keyspace://a:1,b:2/"),
        ("~/cache", "/home/anna/cache"),
        (Path("~/cache"), "/home/anna/cache"),
        ("embedded:~/cache", "/home/anna/cache"),
        ("Embedded:/srv/cache\n", "/srv/cache"),
        ("/srv/cache\n", "/srv/cache"),
        (" /srv/cache", "/srv/cache"),
        ("/srv/my cache", "/srv/my cache"),
        ("/srv/10.0.0.1:7080", "/srv/10.0.0.1:7080"),
    ],
)
def test_common_location_spellings(location: Any, wanted: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", "/home/anna")
    monkeypatch.chdir(tmp_path)
    assert parse_store_location(location).location == wanted


@pytest.mark.parametrize(
    ("location", "remedy"),
    [
        ("keyspace:127.0.0.1:7080", "Write 'keyspace://127.0.0.1:7080'"),
        ("keyspace+unix:/srv/n1/node.sock", r"Write 'keyspace\+unix:///srv/n1/node.sock'"),
        ("unix:/srv/n1/node.sock", r"Write 'keyspace\+unix:///srv/n1/node.sock'"),
        ("file:/srv/cache", "Write the path alone: '/srv/cache'"),
        ("file:///srv/cache", "Write the path alone: '/srv/cache'"),
        ("redis://me:hidden@127.0.0.1:6379/0", "Use a path, or a keyspace://"),
        ("keyspace://me:hidden@host/0", "must not contain a user name or password"),
        ("keyspace://host:70000", "'70000' is not a valid port"),
        ("keyspace://::1:7080", r"\[::1\]:7080"),
        ("   ", "LOCATION must be a folder"),
        (["/srv/cache"], "is not HOST:PORT"),
    ],
)
def test_locations_that_are_refused_by_name(location: Any, remedy: str) -> None:
    with pytest.raises(ConfigurationError, match=remedy) as caught:
        parse_store_location(location)
    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize("name", ["127.0.0.1:7080", "~", "keyspace:x", "file:", " cache", "cache\n"])
def test_a_folder_that_holds_a_store_is_opened_whatever_its_name(
    name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir()
    (tmp_path / name / "data.mdb").touch()
    assert parse_store_location(name)[:2] == (str(tmp_path / name), False)


def test_addresses() -> None:
    assert parse_address(" host:1 ") == Endpoint("host", 1)
    assert parse_address("host:0", least_port=0) == Endpoint("host", 0)
    for text in ("host:0", "host:65536", "host:" + "9" * 5000, "ho st:1", "", "user:word@host:1"):
        with pytest.raises(ConfigurationError):
            parse_address(text)


# --- Messages


def test_values_in_messages_are_short_and_printable() -> None:
    assert shown("a\x1b[31m\n") == r"'a\x1b[31m\n'"
    assert len(shown("x" * 10**7)) < 250 and len(shown(["x" * 10**6])) < 250
    assert shown("redis://:word@host/0?password=word2&x=1") == "'redis://***@host/0?password=***&x=1'"
    assert printable("red\x1b[31m\nline\r\ttwo") == r"red\x1b[31m line \ttwo"
    assert len(printable("x" * 10**7)) < 2_100


def test_a_password_is_hidden_in_a_shortened_value() -> None:
    assert shown("redis://:word@host/" + "x" * 1000).startswith("'redis://***@host/")

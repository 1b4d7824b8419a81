"""Comments in the files that hold secrets, passwords and certificates."""

from pathlib import Path
from random import Random

import pytest

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.settings.cli import _etcd_password
from django_keyspace.protocol.certificates import validity_of
from django_keyspace.protocol.shared_secret import check_secret, find_secret, read_secret, secrets_of
from tests.node.peer_secrets import NEW, OLD, greet
from tests.support.certificates import Certificates

COMMENTS = [
    b"# Written by the deployment",
    b"#the-previous-secret-0123456789",
    b"  # indented, and long enough",
    b"; a comment as in an INI file",
    b"// a comment as in JavaScript",
    b"/" * 40,
    "# Schlüssel für den Cache".encode("latin-1"),
    b"# short",
    b"# a long header line\n" * 300,
]


def written(folder: Path, content: bytes) -> str:
    file = folder / "secret"
    file.write_bytes(content)
    file.chmod(0o600)
    return str(file)


@pytest.mark.parametrize("comment", COMMENTS, ids=range(len(COMMENTS)))
@pytest.mark.parametrize("layout", [b"%(comment)b\n%(secret)b\n", b"%(secret)b\r\n\r\n%(comment)b\r\n"])
def test_a_comment_is_skipped(tmp_path: Path, comment: bytes, layout: bytes) -> None:
    secret = read_secret(written(tmp_path, layout % {b"comment": comment, b"secret": OLD}))
    assert greet(OLD, secret) and greet(secret, OLD)
    assert secrets_of(secret) == (OLD,)


def test_a_file_with_comments_can_hold_two_secrets() -> None:
    both = check_secret(b"# current\n%b\n# next\n%b" % (OLD, NEW))
    assert greet(OLD, both) and greet(NEW, both)


@pytest.mark.parametrize(
    "content", [b"# Written by the deployment\n", b"# first of two comments\n#second-of-two-comments"]
)
def test_comments_alone_are_refused(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(ConfigurationError, match="consists only of comments"):
        read_secret(written(tmp_path, content))


@pytest.mark.parametrize(
    "secret",
    [
        b"#generated-password-0123456789",
        b"//" + b"x" * 62 + b"\n" + b"y" * 24,
        OLD + b" # production",
        b"# " + Random(1).randbytes(64).replace(b"\n", b"") + b"!",
    ],
    ids=range(4),
)
def test_a_secret_may_look_like_a_comment(secret: bytes) -> None:
    assert secrets_of(check_secret(secret)) == (secret,)


def test_comments_do_not_make_a_short_secret_long_enough() -> None:
    with pytest.raises(ConfigurationError, match="has 5 bytes and must have 16"):
        check_secret(b"# Written by the deployment\nshort")


def test_sources_that_differ_only_in_comments_agree(tmp_path: Path) -> None:
    assert find_secret(written(tmp_path, b"# note\n" + OLD), {"KEYSPACE_SECRET": OLD.decode()})


def test_comments_are_not_part_of_the_password_for_etcd(tmp_path: Path) -> None:
    assert _etcd_password(written(tmp_path, b"# Written by the deployment\nhunter2\n"), {}) == "hunter2"
    assert _etcd_password(written(tmp_path, b"#hunter2\n"), {}) == "#hunter2"


def test_a_certificate_that_was_commented_out_causes_no_expiry_warning(tmp_path: Path) -> None:
    pem = Path(Certificates(tmp_path).ca).read_bytes()
    disabled = b"".join(b"# " + line for line in pem.splitlines(keepends=True))
    assert len(validity_of(written(tmp_path, disabled + pem))) == 1

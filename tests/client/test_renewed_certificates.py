"""Certificate files that are replaced or expire while a client runs."""

import asyncio
import logging
from datetime import UTC, datetime
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import AuthenticationFailed, ConfigurationError
from django_keyspace.protocol.security import make_security
from django_keyspace.testing import running_node
from tests.support.certificates import Certificates


def test_renewed_files_are_read_for_the_next_connection(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    cert, key = files.issue("site", "site")
    security = make_security(uses_tls=True, tls={"ca": files.ca, "cert": cert, "key": key})
    first = security.context()
    assert security.context() is first
    files.issue("site", "site")
    assert security.context() is not first


@pytest.mark.parametrize("which", ["ca", "cert", "key"])
def test_half_written_file_keeps_the_last_valid_certificates(
    which: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = Certificates(tmp_path)
    cert, key = files.issue("site", "site")
    paths = {"ca": files.ca, "cert": cert, "key": key}
    security = make_security(uses_tls=True, tls=paths)
    first, whole = security.context(), Path(paths[which]).read_bytes()
    Path(paths[which]).write_bytes(whole[:40])
    with caplog.at_level(logging.WARNING, "django_keyspace"):
        assert security.context() is first
    assert "stay in use" in caplog.text
    Path(paths[which]).unlink()
    assert security.context() is first
    Path(paths[which]).write_bytes(whole + b"\n")
    assert security.context() is not first


def test_files_that_were_never_valid_are_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="a file cannot be used"):
        make_security(uses_tls=True, tls={"ca": str(tmp_path / "none.pem")})


@pytest.mark.slow
@pytest.mark.node
def test_an_expired_certificate_is_an_outage_only_with_miss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files = Certificates(tmp_path)
    cert, key = files.issue("expired", "127.0.0.1", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    with running_node(tls_cert=cert, tls_key=key) as node:

        def cache_of(on_error: str, ca: str) -> KeyspaceCache:
            options = {"on_error": on_error, "tls": {"ca": ca}}
            return KeyspaceCache(node.location.replace("keyspace:", "keyspaces:"), {"OPTIONS": options})

        cache = cache_of("miss", files.ca)
        assert (cache.get("k"), asyncio.run(cache.aget("k")), cache.set("k", 1)) == (None, None, False)
        assert "certificate has expired" in caplog.text
        for refused in (cache_of("raise", files.ca), cache_of("miss", files.strangers_ca)):
            with pytest.raises(AuthenticationFailed):
                refused.get("k")

"""Certificate files that are replaced while a client runs."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.protocol.security import make_security
from tests.certificates import Certificates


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

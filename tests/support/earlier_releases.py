"""The source of earlier releases, from the repository's history."""

import subprocess
from pathlib import Path

import pytest

LAST_RELEASE = "52e28a3"
RELEASES = ("2bc8f1f", "c885a83")


def release_source(commit: str, folder: Path) -> Path:
    """Unpack a release into a folder, and return it for ``PYTHONPATH``. Skips the test without the history."""
    command = ["git", "archive", commit, "django_keyspace"]
    try:
        archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"git cannot read the commit {commit} here")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return folder

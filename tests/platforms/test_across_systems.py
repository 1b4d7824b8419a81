"""Windows and Linux together. ``.ci/wine`` runs these tests on Linux, and names a Windows Python for them."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.node.process import free_ports
from django_keyspace.testing import RunningCluster, running_cluster, running_node
from tests.contract.engines import ELSEWHERE, VALUE_BYTES_MAX
from tests.management.conftest import run
from tests.platforms import sample_data
from tests.support.doc_pages import ROOT

WINDOWS_PYTHON = os.environ.get("KEYSPACE_WINDOWS_PYTHON", "")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(IS_WINDOWS or not WINDOWS_PYTHON, reason=".ci/wine runs these on Linux"),
]


def on_windows(*arguments: str, **variables: str) -> str:
    done = subprocess.run(
        [WINDOWS_PYTHON, *arguments], cwd=ROOT, env=os.environ | variables, capture_output=True, errors="replace"
    )
    assert done.returncode == 0, done.stdout[-6000:]
    return done.stdout


def sample_on_windows(action: str, location: str) -> None:
    on_windows("-m", sample_data.__name__, action, location)


def command_on_windows(*arguments: str) -> None:
    on_windows("-m", "django_keyspace.management", *arguments)


@pytest.fixture
def cluster() -> Iterator[RunningCluster]:
    with running_cluster(value_bytes_max=VALUE_BYTES_MAX) as running:
        yield running


def test_a_backup_moves_from_linux_to_windows(store_folder: Path, tmp_path: Path) -> None:
    sample_data.write(str(store_folder))
    assert run("keyspace_backup", "--location", store_folder, "--to", tmp_path / "backup").error is None
    command_on_windows("keyspace_restore", f"Z:{tmp_path}/backup", "--data", f"Z:{tmp_path}/restored")
    sample_on_windows("verify", f"Z:{tmp_path}/restored")


def test_a_backup_moves_from_windows_to_linux(store_folder: Path, tmp_path: Path) -> None:
    sample_on_windows("write", f"Z:{tmp_path}/original")
    command_on_windows("keyspace_backup", "--location", f"Z:{tmp_path}/original", "--to", f"Z:{tmp_path}/backup")
    assert run("keyspace_restore", tmp_path / "backup", "--data", store_folder).error is None
    sample_data.verify(str(store_folder))


def test_windows_uses_a_cluster_that_loses_its_leader(cluster: RunningCluster) -> None:
    sample_on_windows("write", cluster.location)
    sample_data.verify(cluster.location)
    cluster.leader().kill()
    sample_on_windows("verify", cluster.location)


@pytest.mark.exhaustive
def test_windows_backs_up_a_cluster_and_restores_into_a_node(cluster: RunningCluster, tmp_path: Path) -> None:
    sample_data.write(cluster.location)
    command_on_windows("keyspace_backup", "--location", cluster.location, "--to", f"Z:{tmp_path}/backup")
    with running_node() as node:
        command_on_windows("keyspace_restore", f"Z:{tmp_path}/backup", "--location", node.location, "--noinput")
        sample_data.verify(node.location)


@pytest.mark.exhaustive
def test_a_backup_from_windows_founds_a_cluster(tmp_path: Path) -> None:
    sample_on_windows("write", f"Z:{tmp_path}/original")
    command_on_windows("keyspace_backup", "--location", f"Z:{tmp_path}/original", "--to", f"Z:{tmp_path}/backup")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = ["--data", tmp_path / "n1", "--id", "n1", "--advertise", address]
    assert run("keyspace_restore", tmp_path / "backup", *flags).error is None
    with running_node(data=tmp_path / "n1", listen=address) as node:
        sample_data.verify(node.location)


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_the_contract_holds_for_windows_on_a_linux_node() -> None:
    with running_node(value_bytes_max=VALUE_BYTES_MAX) as node:
        variables = {"KEYSPACE_ENGINES": "elsewhere", ELSEWHERE: node.location}
        output = on_windows(
            "-m", "pytest", "-q", "-pno:cacheprovider", "tests/contract", "-k", "elsewhere", **variables
        )
    assert " passed" in output

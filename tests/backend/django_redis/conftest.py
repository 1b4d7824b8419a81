import shutil
import socket
import subprocess

import pytest

from django_keyspace.backend import DjangoRedisCache
from django_keyspace.node.process import free_ports
from tests.contract.conftest import long_lived, place, runner  # noqa: F401
from tests.support.aliases import DATABASE, KEY_SETTINGS
from tests.support.waiting import await_condition


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory):
    """The URL of a real Redis."""
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    (port,) = free_ports(1)

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("redis"), stdout=subprocess.DEVNULL) as server:
        try:
            await_condition(listens)
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            server.terminate()


@pytest.fixture
def closed_port():
    """A port that is reserved for the test and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture
def make_cache(place):  # noqa: F811
    def make(backend=DjangoRedisCache, **params):
        options = place.options_of(DATABASE) | params.get("OPTIONS", {})
        return backend(place.location(), KEY_SETTINGS | params | {"OPTIONS": options})

    return make

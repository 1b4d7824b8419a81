"""The address of a log in etcd, and the options for a connection."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.etcd.connecting import connect
from django_keyspace.node.settings.etcd_address import EtcdAddress, parse_etcd_address
from django_keyspace.node.settings.etcd_options import EtcdOptions
from django_keyspace.protocol.addresses import Endpoint
from tests.support.certificates import Certificates

ONE = Endpoint("10.0.0.1", 2379)


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("etcd://10.0.0.1:2379/shop", EtcdAddress((ONE,), "shop")),
        ("etcd://10.0.0.1/shop/", EtcdAddress((ONE,), "shop")),
        (" ETCDS://10.0.0.1, db2:12 /shop-1.a_b", EtcdAddress((ONE, Endpoint("db2", 12)), "shop-1.a_b", uses_tls=True)),
        ("etcd://[::1],[::2]:5/x", EtcdAddress((Endpoint("::1", 2379), Endpoint("::2", 5)), "x")),
    ],
)
def test_addresses(text: str, address: EtcdAddress) -> None:
    assert parse_etcd_address(text) == address
    assert parse_etcd_address(str(address)) == address


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("keyspace://10.0.0.1/shop", "must start with etcd://"),
        ("10.0.0.1:2379", "must start with etcd://"),
        ("etcd://10.0.0.1:2379", "name is missing"),
        ("etcd:///shop", "is not HOST:PORT"),
        ("etcd://10.0.0.1,/shop", "is not HOST:PORT"),
        ("etcd://10.0.0.1:0/shop", "is not a valid port"),
        ("etcd://10.0.0.1,10.0.0.1:2379/shop", "twice"),
        ("etcd://10.0.0.1/shop/cart", "is not a valid log name"),
        ("etcd://10.0.0.1/shop?tls=1", "nothing may follow"),
        ("etcd://[::1/shop", "cannot be used"),
        ("etcd://root:hunter2@10.0.0.1/shop", "user and password"),
    ],
)
def test_invalid_addresses(text: str, why: str) -> None:
    with pytest.raises(ConfigurationError, match=why) as caught:
        parse_etcd_address(text)
    assert "Example: etcd://" in str(caught.value)
    assert "hunter2" not in str(caught.value)


def test_conflicting_options(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    _, other_key = certificates.issue("other", "127.0.0.1")
    rubbish = tmp_path / "rubbish.pem"
    rubbish.write_text("rubbish")
    wrong = [
        ("etcd", {"ca": certificates.ca}, "etcds://"),
        ("etcds", {"cert": certificates.cert}, "given together"),
        ("etcds", {"ca": str(tmp_path / "missing.pem")}, "missing.pem: No such file"),
        ("etcds", {"ca": str(rubbish)}, "rubbish.pem"),
        ("etcds", {"cert": certificates.cert, "key": other_key}, "belongs to another certificate"),
        ("etcd", {"user": "shop"}, "given together"),
        ("etcd", {"timeout_ms": 0}, "positive"),
    ]
    loop = asyncio.new_event_loop()
    try:
        for scheme, options, why in wrong:
            with pytest.raises(ConfigurationError, match=why):
                connect(f"{scheme}://127.0.0.1/shop", EtcdOptions(**options), loop)
    finally:
        loop.close()
    assert "hunter2" not in repr(EtcdOptions(user="shop", password="hunter2"))


def test_without_h2_the_error_names_the_extra() -> None:
    code = (
        "import sys; sys.modules['h2'] = None\n"
        "from django_keyspace.node.etcd.connecting import connect\n"
        "from django_keyspace.node.settings.etcd_options import EtcdOptions\n"
        "connect('etcd://127.0.0.1/shop', EtcdOptions(), None)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert 'pip install "django-keyspace[etcd]"' in done.stderr

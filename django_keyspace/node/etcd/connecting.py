"""Creates the etcd client. Unlike the client, this module can be imported without the ``etcd`` extra."""

import asyncio

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.etcd.interfaces import Etcd
from django_keyspace.node.settings.etcd_address import EtcdAddress, parse_etcd_address
from django_keyspace.node.settings.etcd_options import EtcdOptions


def require_packages() -> None:
    """Raise :class:`ConfigurationError` with the install command if h2 or protobuf is missing."""
    try:
        import google.protobuf  # noqa: F401
        import h2  # noqa: F401
    except ImportError as error:
        raise ConfigurationError(
            "A log in etcd needs the h2 and protobuf packages. Install them where the node runs: "
            f'python -m pip install "django-keyspace[etcd]". ({error})'
        ) from error


def connect(
    address: str | EtcdAddress, options: EtcdOptions, loop: asyncio.AbstractEventLoop, *, reads_quota: bool = True
) -> Etcd:
    """Return a client of etcd. It connects with the first request.

    Arguments:
        address: such as ``etcd://10.0.0.1:2379,10.0.0.2:2379/shop``. The log's name is ignored.
        options: certificates, user and time-out.
        loop: the event loop; its thread makes all calls.
        reads_quota: whether to read etcd's quota, and to warn if it is unknown.
    Raises:
        ConfigurationError: the address or an option is invalid, or the extra is not installed.
    """
    if isinstance(address, str):
        address = parse_etcd_address(address)
    options.check(address.uses_tls)
    require_packages()
    from django_keyspace.node.etcd.rpc.client import EtcdClient
    from django_keyspace.node.etcd.rpc.members import Members

    return EtcdClient(
        Members(address.endpoints, options, address.uses_tls, loop, reads_quota), options.timeout_ms, loop
    )

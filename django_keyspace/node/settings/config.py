"""A node's configuration, checked before anything is opened."""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from django_keyspace._utils.units import parse_size
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.raft import Config, InvalidConfig
from django_keyspace.node.settings.etcd_address import EtcdAddress
from django_keyspace.node.settings.etcd_options import EtcdOptions
from django_keyspace.node.settings.runtime_settings import (
    ELECTION_TIMEOUT_MS,
    STUCK_DISK_MS,
    TICKS_PER_ELECTION,
    Growing,
    RuntimeSettings,
)
from django_keyspace.operations import DATABASES_DEFAULT, VALUE_BYTES_MAX_DEFAULT
from django_keyspace.operations.durability import AUTO, store_durability
from django_keyspace.protocol.addresses import PORT_DEFAULT, parse_listen
from django_keyspace.protocol.frames import frame_bytes_max_for
from django_keyspace.protocol.security import is_loopback
from django_keyspace.store.options import MAX_BYTES_DEFAULT, StoreOptions

__all__ = ["PORT_DEFAULT", "NodeConfig", "format_address", "parse_listen", "parse_peer", "parse_size"]

DURABILITY_DEFAULT: Final = AUTO
CONNECTIONS_MAX_DEFAULT: Final = 10_000
LOG_FORMATS: Final = ("text", "json")
SNAPSHOT_ENTRIES_DEFAULT: Final = RuntimeSettings().snapshot_entries
ELECTION_TIMEOUT_MS_MIN: Final = 50
ELECTION_TIMEOUT_MS_MAX: Final = 60_000

_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A node's configuration, validated on creation.

    Attributes:
        node_id: its name, 1 to 64 letters, digits, dots, dashes and underscores; stays with the data folder.
        host: address to listen on; any but loopback requires a secret.
        port: port to listen on; 0 takes a free one.
        data: the data folder; created if it does not exist.
        durability: ``auto``, ``commit``, ``interval`` or ``none``: see ``operations/durability.py``.
        ports_durability: the durability that the clients of the ports ``redis``, ``kyoto`` and ``tyrant`` ask for.
        max_bytes: the size at which the store evicts entries or refuses writes.
        databases: number of databases.
        value_bytes_max: largest payload of a value.
        connections_max: clients beyond this number are told that the node is overloaded.
        secret: the secret that clients must know; None admits any client.
        tls_cert: file with its certificate, None for no TLS.
        tls_key: file with the certificate's key.
        tls_ca: file with the authorities of clients' certificates, None if clients need none.
        http: address for the health, metrics and status pages, or None.
        redis: address for clients that speak Redis' protocol, or None.
        redis_evictable: whether the keys that those clients write may be evicted.
        kyoto: address for clients of Kyoto Tycoon, or None. Except on loopback, they need certificates.
        tyrant: the same for clients of Tokyo Tyrant.
        http_token: the token that requests for metrics and status must carry, except on loopback.
        log_format: ``text`` or ``json``.
        scripts: files of Lua functions that every client can call, or folders of them.
        peers: name and address of each other node that forms a cluster with this one; empty for a standalone node.
        join: addresses of members of a cluster that the node is to join as a learner.
        advertise: the address at which the other nodes and the clients of a cluster reach it; None for the listen
            address.
        election_timeout_ms: followers start an election after this long without hearing from a leader.
        snapshot_entries: the number of applied log entries between snapshots. The default grows with the store.
        tls_peer_ca: file with the authorities of the other nodes' certificates; None for ``tls_ca``, or the system's.
        replica_group: the Unix group that may read the node's store; None for the node's user only.
        secret_file: where the secret was read from, None if it was given in another way.
        attended: whether another program has started the node, and reads its output.
        log: the log in etcd that orders the writes; None for a standalone node or a bundled cluster.
        etcd: how to reach that etcd.
        shared_snapshots: a snapshot folder that all nodes of that log share, or None.
        command: the command that restarts this node, without ``--peer`` and ``--join``: for messages. Empty if unknown.
    """

    node_id: str
    host: str
    port: int
    data: str
    durability: str = DURABILITY_DEFAULT
    ports_durability: str = DURABILITY_DEFAULT
    max_bytes: int = MAX_BYTES_DEFAULT
    databases: int = DATABASES_DEFAULT
    value_bytes_max: int = VALUE_BYTES_MAX_DEFAULT
    connections_max: int = CONNECTIONS_MAX_DEFAULT
    secret: bytes | None = field(default=None, repr=False)
    tls_cert: str | None = None
    tls_key: str | None = None
    tls_ca: str | None = None
    http: tuple[str, int] | None = None
    http_token: str | None = field(default=None, repr=False)
    redis: tuple[str, int] | None = None
    kyoto: tuple[str, int] | None = None
    tyrant: tuple[str, int] | None = None
    log_format: str = "text"
    scripts: tuple[str, ...] = ()
    peers: tuple[tuple[str, str], ...] = ()
    join: tuple[str, ...] = ()
    advertise: str | None = None
    election_timeout_ms: int = ELECTION_TIMEOUT_MS
    snapshot_entries: int = SNAPSHOT_ENTRIES_DEFAULT
    tls_peer_ca: str | None = None
    replica_group: str | None = None
    secret_file: str | None = None
    command: tuple[str, ...] = ()
    attended: bool = False
    log: EtcdAddress | None = None
    etcd: EtcdOptions = field(default_factory=EtcdOptions)
    shared_snapshots: str | None = None
    redis_evictable: bool = False

    def __post_init__(self) -> None:
        """Raise :class:`ConfigurationError` if a setting is invalid, or would expose the data to other hosts."""
        if not _ID.fullmatch(self.node_id):
            raise ConfigurationError(
                f"The node id {self.node_id!r:.80} is invalid. Use 1 to 64 letters, digits, dots, dashes and underscores, "
                "starting with a letter or digit."
            )
        if not self.data:
            raise ConfigurationError("The node needs a data folder. Pass --data DIR.")
        hosts = [self.host, *([self.redis[0]] if self.redis else [])]
        exposed_host = next((host for host in hosts if not is_loopback(host)), None)
        if self.secret is None and exposed_host is not None:
            raise ConfigurationError(
                f"The node will not listen on {exposed_host!r:.80} without a secret, because anyone could read and write its "
                "data. Set one with --secret-file or KEYSPACE_SECRET_FILE and give clients the same secret, or listen on "
                "127.0.0.1."
            )
        lacks_cert_or_key = bool(self.tls_cert) != bool(self.tls_key)
        has_authority = bool(self.tls_ca or self.tls_peer_ca)
        if lacks_cert_or_key or (has_authority and not self.tls_cert):
            raise ConfigurationError(
                "TLS needs both --tls-cert and --tls-key; --tls-ca is for clients' certificates, --tls-peer-ca for those of "
                "nodes."
            )
        # The ports for Kyoto Tycoon and Tokyo Tyrant have a rule of their own, since no secret can protect them.
        self._check_ports_without_secret()
        _check_number("The port", self.port, 0, 65_535)
        _check_number("The number of connections", self.connections_max, 1, 1_000_000)
        # These two are called only because they validate their settings.
        self.store_options()
        self.runtime_settings()
        self._check_cluster()

    @property
    def seeks_cluster(self) -> bool:
        """Whether the node is configured to form or join a cluster."""
        return bool(self.peers or self.join)

    @property
    def address(self) -> str:
        """The address at which other nodes and clients reach the node."""
        return self.advertise or format_address(self.host, self.port)

    @property
    def advertised_host(self) -> str:
        """The host of :attr:`address`."""
        host, _ = parse_listen(self.address)
        return host

    def require_reachable(self) -> None:
        """Raise :class:`ConfigurationError` unless :attr:`address` has a fixed port and a reachable host."""
        host, port = parse_listen(self.address)
        if not port:
            raise ConfigurationError(
                "A cluster node needs a fixed port, because the other nodes record it. Pass --listen HOST:PORT."
            )
        if host in ("0.0.0.0", "::"):
            raise ConfigurationError(
                f"Other nodes cannot connect to {host}. Restart the node with --advertise HOST:{port}, where HOST is an "
                "address of its host that they can reach."
            )

    def _check_ports_without_secret(self) -> None:
        """Refuse to expose the Kyoto and Tyrant ports to other hosts, because those protocols have no password."""
        if self.tls_ca:
            return  # clients authenticate with certificates
        for flag_name, address in (("kyoto", self.kyoto), ("tyrant", self.tyrant)):
            if address is None:
                continue
            host, _ = address
            if not is_loopback(host):
                raise ConfigurationError(
                    f"The node will not listen on {host!r:.80} for --{flag_name}: that protocol has no secret, so anyone "
                    "could read and write the data. Use 127.0.0.1, or require client certificates with --tls-ca."
                )

    def _check_cluster(self) -> None:
        """Check the flags that concern a cluster.

        ``--peer``, ``--join`` and ``--log`` exclude each other, the flags for etcd need ``--log``, and each peer needs
        a name and an address of its own.
        """
        if self.peers and self.join:
            raise ConfigurationError(
                "--peer creates a cluster and --join joins an existing one. Pass only one of them."
            )
        if self.log is not None:
            if self.seeks_cluster:
                raise ConfigurationError(
                    "Nodes with the same --log address form a cluster by themselves, so leave out --peer and --join."
                )
            self.etcd.check(self.log.uses_tls)
        elif self.etcd != EtcdOptions():
            raise ConfigurationError("The --etcd flags need a log in etcd: give its address with --log.")
        if self.shared_snapshots is not None:
            if self.log is None:
                raise ConfigurationError(
                    "--shared-snapshots is for nodes with a log in etcd: give its address with --log."
                )
            if not os.path.isdir(self.shared_snapshots):
                raise ConfigurationError(
                    f"There is no folder {self.shared_snapshots} for --shared-snapshots. Create it, or mount it."
                )
        if self.seeks_cluster:
            self.require_reachable()
        names = [name for name, _ in self.peers]
        for name, address in self.peers:
            if not _ID.fullmatch(name):
                raise ConfigurationError(f"{name!r:.80} in --peer is not a valid node name.")
            # Port 0 asks for any free port, so the peer could not be found there.
            if parse_listen(address)[1] == 0:
                raise ConfigurationError(f"The address of node {name} needs a port: {address!r:.80}.")
        _require_distinct("names", [self.node_id, *names])
        _require_distinct(
            "addresses", [*(address for _, address in self.peers), *([self.address] if self.peers else [])]
        )

    def runtime_settings(self) -> RuntimeSettings:
        """Return the settings for a cluster node's runtime. Raises :class:`ConfigurationError`."""
        _check_number(
            "The election timeout", self.election_timeout_ms, ELECTION_TIMEOUT_MS_MIN, ELECTION_TIMEOUT_MS_MAX
        )
        _check_number("The number of entries between snapshots", self.snapshot_entries, 100, 10**9)
        tick_ms = self.election_timeout_ms // TICKS_PER_ELECTION
        # A leader waits for a stuck disk for at least one election timeout.
        stuck_ticks = max(STUCK_DISK_MS // tick_ms, TICKS_PER_ELECTION)
        try:
            raft = Config(election_ticks=TICKS_PER_ELECTION, stuck_ticks=stuck_ticks)
        except InvalidConfig as error:
            raise ConfigurationError(str(error)) from error
        answers_early = self.durability != "commit"
        return RuntimeSettings(
            tick_ms=tick_ms, raft=raft, snapshot_entries=self.snapshot_entries, answers_early=answers_early
        )

    def store_options(self) -> StoreOptions:
        """Return the options of the node's store. Raises :class:`ConfigurationError` if they are invalid."""
        return StoreOptions(
            durability=store_durability(self.durability),
            databases=self.databases,
            max_bytes=self.max_bytes,
            value_bytes_max=self.value_bytes_max,
            reply_bytes_max=frame_bytes_max_for(self.value_bytes_max),
        )

    def standalone_store_options(self) -> StoreOptions:
        """Like :meth:`store_options`, for a node that is not part of a cluster."""
        options = self.store_options()
        return replace(options, is_single_node=options.durability == "interval")


def format_address(host: str, port: int) -> str:
    """``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_peer(text: str) -> tuple[str, str]:
    """Parse ``NAME=HOST:PORT`` into a name and an address. Raises :class:`ConfigurationError`."""
    name, equals, address = text.partition("=")
    if not name or not equals:
        raise ConfigurationError(f"{text!r:.80} is not NAME=HOST:PORT, such as n2=127.0.0.1:{PORT_DEFAULT + 1}.")
    return name.strip(), format_address(*parse_listen(address.strip()))


def _require_distinct(what: str, texts: Iterable[str]) -> None:
    all_texts = list(texts)
    duplicates = sorted({text for text in all_texts if all_texts.count(text) > 1})
    if duplicates:
        raise ConfigurationError(f"The {what} of the nodes must differ: {', '.join(duplicates)} appears twice.")


def _check_number(what: str, number: int, lowest: int, highest: int) -> None:
    if type(number) not in (int, Growing) or not lowest <= number <= highest:
        raise ConfigurationError(f"{what} must be an integer from {lowest:,} to {highest:,}, not {number!r:.80}.")

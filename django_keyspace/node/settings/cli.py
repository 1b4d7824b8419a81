"""A node's command-line flags, and the other sources of the same settings.

Later sources override earlier ones: the defaults in :data:`FLAGS`, ``settings.KEYSPACE["NODE"]``
(``manage.py keyspace_node`` only), the TOML file of ``--config``, the flags. The secret comes from a file or the
environment. It has no flag, since any user on the host can read a process's command line.
"""

import argparse
import contextlib
import os
import sys
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.textfiles import read_text
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.settings.config import (
    CONNECTIONS_MAX_DEFAULT,
    DURABILITY_DEFAULT,
    LOG_FORMATS,
    PORT_DEFAULT,
    SNAPSHOT_ENTRIES_DEFAULT,
    NodeConfig,
    format_address,
    parse_listen,
    parse_peer,
    parse_size,
)
from django_keyspace.node.settings.etcd_address import parse_etcd_address
from django_keyspace.node.settings.etcd_options import EtcdOptions, read_password
from django_keyspace.node.settings.runtime_settings import ELECTION_TIMEOUT_MS
from django_keyspace.operations import DATABASES_DEFAULT, VALUE_BYTES_MAX_DEFAULT
from django_keyspace.operations.durability import DURABILITIES
from django_keyspace.protocol.shared_secret import check_private_key, find_secret, secret_file
from django_keyspace.store.options import MAX_BYTES_DEFAULT

ETCD_PASSWORD_VARIABLE: Final = "KEYSPACE_ETCD_PASSWORD"
LISTEN_DEFAULT: Final = f"127.0.0.1:{PORT_DEFAULT}"
_BOOLEANS: Final = ("true", "false")


@dataclass(frozen=True, slots=True)
class Flag:
    """A command-line flag and the setting of the same name.

    Attributes:
        word: its name in a TOML file and, in capitals, in the settings; ``--word`` with dashes on the command line.
        metavar: the placeholder for its value in the help.
        default: its default value.
        help: its help text.
        choices: the allowed values, or None for any.
        is_number: whether its value is an integer.
        short: its aliases on the command line.
        is_repeated: whether it may be given several times; in TOML and the settings its value is a list.
        is_first: whether it applies only to a node's first start.
    """

    word: str
    metavar: str
    default: Any
    help: str
    choices: tuple[str, ...] | None = None
    is_number: bool = False
    short: tuple[str, ...] = ()
    is_repeated: bool = False
    is_first: bool = False

    @property
    def kind(self) -> Callable[[str], object]:
        """Converts its value on the command line."""
        if self.choices == _BOOLEANS:
            return str.lower
        return int if self.is_number else str

    @property
    def flag(self) -> str:
        """Its form on the command line."""
        return "--" + self.word.replace("_", "-")


_BASICS: Final = (
    Flag("id", "NAME", None, "The node's name. It is recorded in the data folder."),
    Flag("data", "DIR", None, "The data folder. It is created with mode 0700 if it does not exist."),
    Flag(
        "listen",
        "HOST:PORT",
        LISTEN_DEFAULT,
        "Address for clients, or just a port on 127.0.0.1. Any address but loopback requires a secret. Port 0 picks a "
        "free port.",
        short=("--port",),
    ),
    Flag(
        "durability",
        "WORD",
        DURABILITY_DEFAULT,
        "Which writes reach the disk before they are acknowledged. auto: those of non-evictable records. commit: all. "
        "interval: only those of durable aliases, and of clients with the durability commit; the others follow within a second. "
        "none: no write. All of them survive a crash of the process. A cluster treats interval and none as auto.",
        choices=DURABILITIES,
    ),
    Flag(
        "ports_durability",
        "WORD",
        DURABILITY_DEFAULT,
        "The durability of the ports --redis, --kyoto and --tyrant. With interval, their writes do not wait for the disk, "
        "and a power cut loses about the last second of them.",
        choices=(DURABILITY_DEFAULT, "interval"),
    ),
    Flag(
        "max_bytes",
        "BYTES",
        MAX_BYTES_DEFAULT,
        "Size at which the store evicts cache entries and refuses other writes. Accepts K, M, G.",
    ),
    Flag("databases", "N", DATABASES_DEFAULT, "Number of databases.", is_number=True),
    Flag("value_bytes_max", "BYTES", VALUE_BYTES_MAX_DEFAULT, "Maximum size of a value. Accepts K, M, G."),
    Flag(
        "connections_max",
        "N",
        CONNECTIONS_MAX_DEFAULT,
        "Maximum number of client connections.",
        is_number=True,
    ),
    Flag(
        "scripts",
        "PATH",
        None,
        f"Lua files or folders, separated by {os.pathsep}. Every client can call their functions.",
        short=("-scr", "-ext"),
    ),
    Flag(
        "http",
        "HOST:PORT",
        None,
        "Address for /healthz, /readyz, /metrics and /status. Except on loopback, the last two require the token in "
        "KEYSPACE_HTTP_TOKEN.",
    ),
    Flag(
        "log_format",
        "WORD",
        "text",
        "Log plain text, or one JSON object per line with time, level, logger, message and error. The summary at "
        "startup is also JSON if standard output and standard error go to the same place. With manage.py, the site's "
        "LOGGING overrides this flag if it has a handler for the node's logger, such as one on the root logger.",
        choices=LOG_FORMATS,
    ),
)
_SECURITY: Final = (
    Flag(
        "secret_file",
        "FILE",
        None,
        "File with the shared secret. Alternatively, set KEYSPACE_SECRET_FILE or KEYSPACE_SECRET. If you use "
        "several, they must agree. Lines that start with '#', ';' or '// ' are comments, unless the file has only one word.",
    ),
    Flag("tls_cert", "FILE", None, "Certificate (PEM, with its chain): clients then connect with keyspaces://."),
    Flag("tls_key", "FILE", None, "The certificate's key (PEM)."),
    Flag("tls_ca", "FILE", None, "Require client certificates signed by one of these authorities (PEM)."),
    Flag(
        "replica_group",
        "GROUP",
        None,
        "Unix group that may read the node's store, for the cache's replica option.",
    ),
)
_CLUSTER: Final = (
    Flag(
        "peer",
        "NAME=HOST:PORT",
        None,
        "An initial member of a new cluster. Repeat the flag for each. A node skips its own entry, so all can share one "
        "list. Ignored after the first start.",
        is_repeated=True,
        is_first=True,
    ),
    Flag(
        "join",
        "HOST:PORT,...",
        None,
        "Join the cluster of these members as a learner. Ignored after the first start.",
        is_first=True,
    ),
    Flag(
        "advertise",
        "HOST:PORT",
        None,
        "Address at which other nodes and clients reach this node, if it differs from --listen.",
    ),
    Flag(
        "election_timeout_ms",
        "N",
        ELECTION_TIMEOUT_MS,
        "Milliseconds without a leader before an election starts. Use the same value on all nodes.",
        is_number=True,
    ),
    Flag(
        "snapshot_entries",
        "N",
        SNAPSHOT_ENTRIES_DEFAULT,
        "Number of log entries between snapshots, in a cluster. Unless you set it, it grows with a store above 512 MiB.",
        is_number=True,
    ),
    Flag(
        "tls_peer_ca",
        "FILE",
        None,
        "Authorities that sign the certificates of other nodes (PEM). Default: those of --tls-ca, or the system's.",
    ),
)
_ETCD: Final = (
    Flag(
        "log",
        "ADDRESS",
        None,
        "Keep the log in etcd: etcd://HOST:PORT,HOST:PORT/NAME, or etcds:// for TLS. Nodes with the same address form a "
        "cluster.",
    ),
    Flag("etcd_ca", "FILE", None, "Authorities that sign etcd's certificates (PEM). Default: the system's."),
    Flag("etcd_cert", "FILE", None, "Client certificate for etcd (PEM)."),
    Flag("etcd_key", "FILE", None, "Key of the client certificate for etcd (PEM)."),
    Flag("etcd_user", "NAME", None, "User name for etcd."),
    Flag(
        "etcd_password_file",
        "FILE",
        None,
        "File with the password for etcd. Alternatively, set KEYSPACE_ETCD_PASSWORD.",
    ),
    Flag(
        "etcd_quota_bytes",
        "BYTES",
        None,
        "etcd's --quota-backend-bytes, such as 4G. Used if the node cannot read the quota from etcd's client port.",
    ),
    Flag(
        "shared_snapshots",
        "DIR",
        None,
        "With --log: a snapshot folder that all nodes share. Lagging nodes restore from it, and a single node can prune "
        "the log.",
    ),
)
_OTHER_PROTOCOLS: Final = (
    Flag(
        "redis",
        "HOST:PORT",
        None,
        "Address for Redis clients. Their password is the node's secret, which is required except on loopback.",
    ),
    Flag(
        "redis_evictable",
        "WORD",
        "false",
        "Whether a full store may evict the keys that Redis clients write. With false it refuses writes instead, as Redis "
        "does by default. Use true if the port serves only a cache.",
        choices=_BOOLEANS,
    ),
    Flag(
        "kyoto",
        "HOST:PORT",
        None,
        "Address for Kyoto Tycoon clients. The protocol has no password, so any address but loopback requires --tls-ca.",
    ),
    Flag("tyrant", "HOST:PORT", None, "Address for Tokyo Tyrant clients. The rules of --kyoto apply."),
)

GROUPS: Final = {
    "basics": _BASICS,
    "security": _SECURITY,
    "cluster": _CLUSTER,
    "etcd": _ETCD,
    "other protocols": _OTHER_PROTOCOLS,
}
"""The flags by their heading in the help."""

FLAGS: Final = tuple(row for rows in GROUPS.values() for row in rows)
"""All flags of a node."""

CONFIG_FLAG: Final = "--config"


def add_arguments(parser: argparse.ArgumentParser, defaults: Mapping[str, Any] | None = None) -> None:
    """Add a node's flags to a parser.

    Arguments:
        parser: the parser to add them to.
        defaults: the site's settings, by upper-case flag name (``ID``, ``LISTEN``, ``MAX_BYTES``); shown in the help.
    Raises:
        ConfigurationError: a name in ``defaults`` matches no flag.
    """
    site_defaults = lower_words(defaults)
    groups = {title: parser.add_argument_group(title) for title in GROUPS}
    for title, flags in GROUPS.items():
        for flag in flags:
            # Only for the help. A flag that is left out must parse as None, or it would override the other sources.
            default = site_defaults.get(flag.word, flag.default)
            groups[title].add_argument(
                flag.flag,
                *flag.short,
                metavar=None if flag.choices else flag.metavar,
                choices=flag.choices,
                type=flag.kind,
                action="append" if flag.is_repeated else "store",
                help=flag.help + (f" Default: {default}.".replace("%", "%%") if default is not None else ""),
            )
    groups["basics"].add_argument(
        CONFIG_FLAG,
        metavar="FILE",
        help='TOML file with these options, such as listen = "127.0.0.1:7080" or max_bytes = "2G".',
    )
    groups["basics"].add_argument(
        "--check",
        action="store_true",
        help="Validate the configuration, certificates and scripts without touching the data, and exit.",
    )


def lower_words(defaults: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the site's settings with lower-case names. Raises :class:`ConfigurationError` for an unknown name."""
    words = {row.word.upper(): row.word for row in FLAGS}
    unknown = [name for name in defaults or {} if name not in words]
    if unknown:
        raise ConfigurationError(
            f"A node has no setting {', '.join(sorted(map(repr, unknown)))}. The settings are {', '.join(words)}."
        )
    return {words[name]: value for name, value in (defaults or {}).items()}


def log_format_of(options: Mapping[str, Any], defaults: Mapping[str, Any] | None = None) -> str:
    """Return the log format, even if the rest of the configuration is invalid."""
    log_format = options.get("log_format")
    if not log_format and options.get("config"):
        with contextlib.suppress(ConfigurationError):
            log_format = _read_toml(str(options["config"])).get("log_format")
    log_format = log_format or (defaults or {}).get("LOG_FORMAT")
    return log_format if log_format in LOG_FORMATS else LOG_FORMATS[0]


def command_of(options: Mapping[str, Any], *program: str) -> tuple[str, ...]:
    """Return the command that restarts a node, without the flags that apply only to its first start.

    Arguments:
        options: see :func:`config_from`.
        *program: the interpreter's arguments that select the program.
    """
    values_by_flag = {row.flag: options.get(row.word) for row in FLAGS if not row.is_first}
    words = [word for flag, value in values_by_flag.items() if value is not None for word in (flag, str(value))]
    config = [CONFIG_FLAG, str(options["config"])] if options.get("config") else []
    return (sys.executable or "python", *program, *words, *config)


def config_from(
    options: Mapping[str, Any],
    defaults: Mapping[str, Any] | None = None,
    environment: Mapping[str, str] = os.environ,
) -> NodeConfig:
    """Return the validated configuration.

    Arguments:
        options: the parsed flags of :func:`add_arguments`, as a mapping.
        defaults: the site's settings, by upper-case flag name.
        environment: the environment variables, which may hold secrets.
    Raises:
        ConfigurationError: a value is missing or invalid.
    """
    values = _merged_values(options, defaults)
    # Refuses a private key that other users of this host can read.
    check_private_key(_path(values["tls_key"]))
    host, port = parse_listen(str(values["listen"]))
    return NodeConfig(
        node_id=str(values["id"]),
        host=host,
        port=port,
        data=_path(values["data"]) or "",
        durability=values["durability"],
        ports_durability=values["ports_durability"],
        max_bytes=parse_size(str(values["max_bytes"])),
        databases=values["databases"],
        value_bytes_max=parse_size(str(values["value_bytes_max"])),
        connections_max=values["connections_max"],
        secret=find_secret(_path(values["secret_file"]), environment),
        secret_file=secret_file(_path(values["secret_file"]), environment),
        tls_cert=_path(values["tls_cert"]),
        tls_key=_path(values["tls_key"]),
        tls_ca=_path(values["tls_ca"]),
        http=parse_listen(str(values["http"])) if values["http"] else None,
        redis=parse_listen(str(values["redis"])) if values["redis"] else None,
        redis_evictable=str(values["redis_evictable"]).lower() == "true",
        kyoto=parse_listen(str(values["kyoto"])) if values["kyoto"] else None,
        tyrant=parse_listen(str(values["tyrant"])) if values["tyrant"] else None,
        http_token=environment.get("KEYSPACE_HTTP_TOKEN", "").strip() or None,
        log_format=values["log_format"],
        scripts=_paths(values["scripts"]),
        peers=_other_members(str(values["id"]), values["peer"]),
        join=tuple(map(_address, _addresses("join", values["join"]))),
        advertise=_address(str(values["advertise"])) if values["advertise"] else None,
        election_timeout_ms=values["election_timeout_ms"],
        snapshot_entries=values["snapshot_entries"],
        tls_peer_ca=_path(values["tls_peer_ca"]),
        replica_group=values["replica_group"] or None,
        log=parse_etcd_address(str(values["log"])) if values["log"] else None,
        etcd=EtcdOptions(
            ca=_path(values["etcd_ca"]),
            cert=_path(values["etcd_cert"]),
            key=_path(values["etcd_key"]),
            user=str(values["etcd_user"] or ""),
            # Without --log, the environment's password is ignored, since NodeConfig would refuse any etcd option.
            password=_etcd_password(_path(values["etcd_password_file"]), environment if values["log"] else {}),
            password_file=_path(values["etcd_password_file"]),
            quota_bytes=None if values["etcd_quota_bytes"] is None else parse_size(str(values["etcd_quota_bytes"])),
        ),
        shared_snapshots=_path(values["shared_snapshots"]),
    )


def _etcd_password(path: str | None, environment: Mapping[str, str]) -> str:
    """The password for etcd, from its file or the environment; empty for none."""
    if path:
        return read_password(path)
    return environment.get(ETCD_PASSWORD_VARIABLE, "")


def _is_list_of_texts(value: Any) -> bool:
    return isinstance(value, list | tuple) and all(isinstance(text, str) for text in value)


def _addresses(word: str, value: Any) -> list[str]:
    """Return the addresses in a comma-separated string or a list."""
    if value is None:
        return []
    texts = value.split(",") if isinstance(value, str) else value
    if not _is_list_of_texts(texts):
        raise ConfigurationError(f"{word} must be HOST:PORT,... or a list of HOST:PORT, not {shown(value, 80)}.")
    return [text for text in texts if text.strip()]


def _address(text: str) -> str:
    return format_address(*parse_listen(text.strip()))


def _other_members(node_id: str, value: Any) -> tuple[tuple[str, str], ...]:
    """Return the names and addresses in the ``peer`` setting, without the node's own entry."""
    members = list(map(parse_peer, _peer_texts(value)))
    others = tuple((name, address) for name, address in members if name != node_id)
    if len(members) - len(others) > 1:
        raise ConfigurationError(f"The names of the nodes must differ: {node_id} appears twice.")
    if members and not others:
        raise ConfigurationError(
            f"--peer names only {node_id!r}, which is this node. Add the other members, or leave it out."
        )
    return others


def _peer_texts(value: Any) -> list[str]:
    """Return a list of ``NAME=HOST:PORT``, given such a list or a mapping of names to addresses."""
    if isinstance(value, Mapping):
        return [f"{name}={address}" for name, address in value.items()]
    if value is None:
        return []
    if not _is_list_of_texts(value):
        raise ConfigurationError(f"peer must be a list of NAME=HOST:PORT, not {value!r:.80}.")
    return list(value)


def _path(value: Any) -> str | None:
    return os.path.expanduser(os.fspath(value)) if value else None


def _paths(value: Any) -> tuple[str, ...]:
    paths = value if isinstance(value, list | tuple) else os.fspath(value).split(os.pathsep) if value else []
    return tuple(os.path.expanduser(os.fspath(path)) for path in paths if path)


def _merged_values(options: Mapping[str, Any], defaults: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the value of each flag by its name, from the last source that sets it.

    Arguments:
        options: the parsed command line, which may name a TOML file.
        defaults: the site's settings, by upper-case flag name.
    Raises:
        ConfigurationError: a value has the wrong type, or the node lacks a name or a data folder.
    """
    values: dict[str, Any] = {flag.word: flag.default for flag in FLAGS} | lower_words(defaults)
    if options.get("config"):
        values |= _read_toml(str(options["config"]))
    command_line = {flag.word: options[flag.word] for flag in FLAGS if options.get(flag.word) is not None}
    if len({"peer", "join"} & set(command_line)) == 1:
        # Either flag overrides both settings in the file, so that --join readmits a node that has lost its data.
        values |= {"peer": None, "join": None}
    values |= command_line
    for flag in FLAGS:
        # A built-in default is not checked, because it may be None.
        if values[flag.word] is not flag.default:
            _check_value(flag, values[flag.word])
    for name in ("id", "data"):
        if not values[name]:
            raise ConfigurationError(
                f"The node needs --{name}. Give it both a name and a folder: --id NAME --data DIR. Only the development "
                "node, plain manage.py keyspace_node, has defaults: its name is dev."
            )
    return values


def _check_value(flag: Flag, value: Any) -> None:
    if flag.choices == _BOOLEANS:  # TOML and the settings have booleans
        value = str(value).lower()
    if flag.choices and value not in flag.choices:
        raise ConfigurationError(f"{flag.word} must be one of {', '.join(flag.choices)}, not {value!r:.80}.")
    if flag.is_number and type(value) is not int:
        raise ConfigurationError(f"{flag.word} must be a whole number, not {value!r:.80}.")


def _read_toml(path: str) -> dict[str, Any]:
    """Return the settings in a ``--config`` file. Raises :class:`ConfigurationError` for invalid TOML or an unknown name."""
    flag_names = {row.word for row in FLAGS}
    try:
        values = tomllib.loads(read_text(path, "The configuration file"))
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"The configuration file {path} is not TOML: {error}.") from error
    unknown = sorted(set(values) - flag_names)
    if unknown:
        raise ConfigurationError(
            f"The configuration file {path} has unknown settings: {', '.join(unknown)}. The settings are "
            f"{', '.join(sorted(flag_names))}."
        )
    return values

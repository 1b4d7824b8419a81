"""Redis commands about the connection and the server, such as ``AUTH``, ``CLIENT`` and ``INFO``.

Each command's function takes the client's session and the arguments after the command's name. It returns the reply,
or a generator that first yields operations for the store.

``session.service`` is the node that serves the client. It is None for the client that runs inside a site's process.
``session.listener`` holds the state that all clients share.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from fnmatch import fnmatchcase
from hmac import compare_digest
from time import monotonic
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from django_keyspace import __version__
from django_keyspace._platform.system_name import system_name
from django_keyspace.dialects.redis.protocol import OK, ErrorReply, Status, Verbatim
from django_keyspace.dialects.redis.table import (
    COMMANDS,
    Command,
    Context,
    arity_error,
    command,
    syntax_error,
)
from django_keyspace.dialects.redis.values import EVICTABLE, integer_of
from django_keyspace.exceptions import AuthenticationFailed
from django_keyspace.operations import KEY_BYTES_MAX, ops
from django_keyspace.operations.results import StoreStatus
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol.shared_secret import secrets_of

if TYPE_CHECKING:
    from django_keyspace.dialects.redis.session import Listener, Session

REDIS_VERSION: Final = "7.0.0"
"""The version of Redis that the node imitates. Clients choose features by it."""
SLOW_CALLS_DEFAULT: Final = 10
_CLIENT_ZEROS: Final = ("idle", "sub", "psub", "ssub", "qbuf", "qbuf-free", "argv-mem", "obl", "oll", "omem", "tot-mem")
"""Fields of ``CLIENT LIST`` that are not tracked. redis-py and monitoring tools fail without them."""
_rate_samples: Final[WeakKeyDictionary[Listener, tuple[float, int]]] = WeakKeyDictionary()
"""For each listener, the time of the last sample that ``INFO`` took, and the number of commands until then."""


@command("ping", -1, "constant")
def ping(context: Context, arguments: Sequence[bytes]) -> object:
    if len(arguments) > 1:
        raise arity_error("ping")
    return arguments[0] if arguments else Status("PONG")


@command("echo", 2, "constant")
def echo(context: Context, arguments: Sequence[bytes]) -> object:
    return arguments[0]


@command("time", 1, "constant")
def time(context: Context, arguments: Sequence[bytes]) -> object:
    seconds, rest_ms = divmod(context.now_ms(), 1000)
    return [b"%d" % seconds, b"%d" % (rest_ms * 1000)]


@command("quit", -1, "control")
def quit_(session: Session, arguments: Sequence[bytes]) -> object:
    session.is_leaving = True
    return OK


@command("reset", 1, "control")
def reset(session: Session, arguments: Sequence[bytes]) -> object:
    session.reset()
    return Status("RESET")


@command("select", 2, "constant")
def select(context: Context, arguments: Sequence[bytes]) -> object:
    database = integer_of(arguments[0])
    if not 0 <= database < context.limits.databases:
        raise ErrorReply("ERR DB index is out of range")
    context.database = database
    return OK


# --- Client identity


def _authenticate(session: Session, user: bytes, password: bytes) -> None:
    """Log the client in, or raise ``WRONGPASS`` and close its connection.

    Without a secret, any password is accepted.
    """
    secret = session.secret
    if secret is None or session.service is None:
        return
    is_accepted = user == b"default" and any(compare_digest(password, accepted) for accepted in secrets_of(secret))
    if not is_accepted:
        session.is_leaving = True  # disconnect, as the node does with its native clients
        session.login_failure = "The client sent a wrong user name or password."
        session.service.metrics.errors[AuthenticationFailed.code] += 1
        raise ErrorReply("WRONGPASS invalid username-password pair or user is disabled.")
    session.is_authenticated = True
    session.login_failure = None


@command("auth", -2, "control")
def auth(session: Session, arguments: Sequence[bytes]) -> object:
    """``AUTH [user] password``."""
    if len(arguments) > 2:
        raise syntax_error()
    if session.secret is None and len(arguments) == 1:
        raise ErrorReply(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration "
            "is correct?"
        )
    user = arguments[0] if len(arguments) == 2 else b"default"
    password = arguments[-1]
    _authenticate(session, user, password)
    return OK


@command("hello", -1, "control")
def hello(session: Session, arguments: Sequence[bytes]) -> object:
    """``HELLO [2|3 [AUTH user password] [SETNAME name]]``: choose the protocol version, and describe the server.

    The version and the client's name change only if the whole command succeeds.
    """
    version = session.version
    client_name = None
    if arguments:
        if arguments[0] not in (b"2", b"3"):
            raise ErrorReply("NOPROTO unsupported protocol version")
        version = int(arguments[0])
    options = iter(arguments[1:])
    for option in map(bytes.upper, options):
        if option == b"AUTH":
            user = next(options, None)
            password = next(options, None)
            if user is None or password is None:
                raise syntax_error()
            _authenticate(session, user, password)
        elif option == b"SETNAME":
            client_name = next(options, None)
            if client_name is None:
                raise syntax_error()
        else:
            raise syntax_error()
    if not session.is_authenticated:
        session.login_failure = "The client sent HELLO without a password."
        raise ErrorReply(
            "NOAUTH HELLO must be called with the client already authenticated, or with AUTH default <password>"
        )
    if client_name is not None:
        session.name = _parse_client_name(client_name)
    session.version = version
    return {
        "server": "redis",
        "version": REDIS_VERSION,
        "proto": version,
        "id": session.id,
        "mode": "standalone",
        "role": _role(session),
        "modules": [],
    }


def _parse_client_name(text: bytes) -> str:
    """Return the text of a name for ``CLIENT SETNAME`` or ``SETINFO``. It must be visible ASCII, without spaces."""
    is_visible_ascii = all(33 <= byte <= 126 for byte in text)
    if not is_visible_ascii or len(text) > 1000:
        raise ErrorReply("ERR Client names cannot contain spaces, newlines or special characters.")
    return text.decode()


def _role(session: Session) -> str:
    """Return ``"replica"`` if another node is known to be the leader, otherwise ``"master"``."""
    node = session.service
    return "master" if node is None or node.members()["leader"] in (None, node.hello.node) else "replica"


@command("client", -2, "session")
def client(session: Session, arguments: Sequence[bytes]) -> object:
    """``CLIENT subcommand ...``: describe connections, or name this one."""
    subcommand, rest = arguments[0].upper(), arguments[1:]
    if subcommand == b"ID" and not rest:
        return session.id
    if subcommand == b"GETNAME" and not rest:
        return session.name.encode() or None
    if subcommand == b"SETNAME" and len(rest) == 1:
        session.name = _parse_client_name(rest[0])
        return OK
    if subcommand == b"SETINFO" and len(rest) == 2:
        # Other attributes, such as LIB-VER, are accepted and ignored.
        if rest[0].upper() == b"LIB-NAME":
            session.library = _parse_client_name(rest[1])
        return OK
    if subcommand == b"INFO" and not rest:
        return Verbatim(_client_info_line(session, session.now_ms()))
    if subcommand == b"LIST":
        now_ms = session.now_ms()
        return Verbatim("".join(_client_info_line(connected, now_ms) for connected in session.listener.sessions))
    if subcommand in (b"NO-EVICT", b"NO-TOUCH") and len(rest) == 1:
        # These switches are accepted, but have no effect.
        return OK
    raise _unknown_subcommand_error("client", subcommand)


def _client_info_line(session: Session, now_ms: int) -> str:
    """Return a client's line in ``CLIENT LIST`` and ``CLIENT INFO``, such as ``id=3 addr=127.0.0.1:50000 ...``."""
    fields: dict[str, Any] = {
        "id": session.id,
        "addr": session.address(),
        "name": session.name,
        "age": (now_ms - session.opened_ms) // 1000,
        # In Redis' notation, "x" marks a client inside MULTI, and "N" one without flags.
        "flags": "N" if session.transaction is None else "x",
        "db": session.database,
        "multi": -1 if session.transaction is None else len(session.transaction.queue),
        **dict.fromkeys(_CLIENT_ZEROS, 0),
        "fd": -1,
        "cmd": session.last_command or "NULL",
        "user": "default",
        "resp": session.version,
        "lib-name": session.library,
    }
    return " ".join(f"{name}={value}" for name, value in fields.items()) + "\n"


def _unknown_subcommand_error(command_name: str, subcommand: bytes) -> ErrorReply:
    subcommand_text = subcommand[:128].decode(errors="replace")
    return ErrorReply(
        f"ERR unknown subcommand or wrong number of arguments for '{subcommand_text}'. "
        f"See {command_name.upper()} in docs/reference/ports.md."
    )


# --- Server information


@command("command", -1, "session")
def command_(session: Session, arguments: Sequence[bytes]) -> object:
    """``COMMAND [COUNT | DOCS | LIST | INFO [name ...]]``: describe the supported commands.

    ``DOCS`` is always empty.
    """
    subcommand, rest = (arguments[0].upper(), arguments[1:]) if arguments else (b"", ())
    if subcommand == b"COUNT":
        return len(COMMANDS)
    if subcommand == b"DOCS":
        return {}
    if subcommand == b"LIST" and not rest:
        return list(COMMANDS)
    if subcommand == b"INFO" and rest:
        specs = [COMMANDS.get(name.decode("latin-1").lower()) for name in rest]
        return [None if spec is None else _command_info(spec) for spec in specs]
    if subcommand in (b"", b"INFO"):
        return [_command_info(spec) for spec in COMMANDS.values()]
    raise _unknown_subcommand_error("command", subcommand)


def _command_info(spec: Command) -> list[Any]:
    """Return a command's entry in the reply of ``COMMAND``."""
    first_key, _, _ = spec.keys
    flags = []
    # Multistep commands without a key, such as KEYS, only read.
    if spec.kind in ("write", "change") or (spec.kind == "multistep" and first_key):
        flags.append(Status("write"))
    elif spec.kind in ("read", "multistep"):
        flags.append(Status("readonly"))
    # The last four lists stay empty: ACL categories, tips, key specifications and subcommands.
    return [spec.name, spec.arity, flags, *spec.keys, [], [], [], []]


@command("info", -1, "server")
def info(session: Session, arguments: Sequence[bytes]) -> Steps[object]:
    """``INFO [section ...]``: report on the server, as ``name:value`` lines under ``# Section`` headings.

    Without a section's name, all sections are returned. Fields without a counterpart here have constant values.
    """
    store_status = yield from ops.status()
    node = session.service
    is_master = _role(session) == "master"
    cpu_times = os.times()
    uptime_s = int(monotonic() - session.listener.started_s)
    sections: dict[str, dict[str, Any]] = {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "keyspace_version": __version__,
            "os": system_name(),
            "arch_bits": sys.maxsize.bit_length() + 1,
            "process_id": os.getpid(),
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86_400,
        },
        "Clients": {
            "connected_clients": len(session.listener.sessions),
            "maxclients": node.connections_max if node else 0,
            "blocked_clients": 0,
        },
        "Memory": _memory_section(session, store_status),
        "Persistence": {
            "loading": 0,
            "rdb_changes_since_last_save": 0,
            "rdb_bgsave_in_progress": 0,
            "aof_enabled": 1,
            "aof_rewrite_in_progress": 0,
        },
        "Stats": _stats_section(session, store_status),
        "Replication": {
            "role": "master" if is_master else "slave",
            "connected_slaves": len(node.members()["nodes"]) - 1 if node and is_master else 0,
            **({} if is_master else {"master_link_status": "up"}),
        },
        "CPU": {"used_cpu_sys": f"{cpu_times.system:.6f}", "used_cpu_user": f"{cpu_times.user:.6f}"},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {
            f"db{number}": f"keys={records},expires=0,avg_ttl=0,kept={non_evictable}"
            for number, (records, non_evictable) in enumerate(
                zip(store_status["records_by_database"], store_status["kept_records_by_database"], strict=True)
            )
            if records
        },
    }
    requested_titles = {word.decode("latin-1").lower() for word in arguments} - {"all", "default", "everything"}
    section_texts = [
        "\r\n".join([f"# {title}", *(f"{name}:{value}" for name, value in fields.items()), ""])
        for title, fields in sections.items()
        if not requested_titles or title.lower() in requested_titles
    ]
    return Verbatim("\r\n".join(section_texts))


def _append_fsync(session: Session, store_durability: str) -> str:
    """Return Redis' word for when this client's writes reach the disk."""
    replies = None if session.service is None else session.service.synced_replies
    if replies is not None and replies.rule_for_port(evictable=bool(session.flags & EVICTABLE)).syncs_every_write:
        return "always"
    return {"commit": "always", "interval": "everysec"}.get(store_durability, "no")


def _eviction_policy(session: Session) -> str:
    return "allkeys-lfu" if session.flags & EVICTABLE else "noeviction"


def _memory_section(session: Session, store_status: StoreStatus) -> dict[str, Any]:
    """Return the fields of the section ``Memory`` of ``INFO``.

    They describe the store, not the memory of the process.
    """
    sizes = {
        "used_memory": store_status["used_bytes"],
        "used_memory_rss": store_status["used_bytes"],
        "used_memory_peak": max(store_status["used_bytes"], store_status["file_bytes"]),
        "maxmemory": store_status["max_bytes"],
    }
    readable_sizes = {f"{name}_human": f"{size_bytes / 2**20:.2f}M" for name, size_bytes in sizes.items()}
    return {**sizes, **readable_sizes, "maxmemory_policy": _eviction_policy(session), "mem_fragmentation_ratio": "1.00"}


def _stats_section(session: Session, store_status: StoreStatus) -> dict[str, Any]:
    """Return the fields of the section ``Stats`` of ``INFO``.

    The rate of commands is the average since the last sample, which an earlier ``INFO`` took, or since the start.
    """
    node = session.service
    listener = session.listener
    now_s = monotonic()
    command_count = sum(node.metrics.requests.values()) if node else 0
    sampled_at_s, sampled_count = _rate_samples.get(listener, (listener.started_s, 0))
    # A new sample is taken at most once a second, however often clients ask.
    if now_s - sampled_at_s >= 1:
        _rate_samples[listener] = now_s, command_count
    return {
        "total_connections_received": node.metrics.connections if node else len(listener.sessions),
        "total_commands_processed": command_count,
        "instantaneous_ops_per_sec": round((command_count - sampled_count) / max(now_s - sampled_at_s, 1)),
        "rejected_connections": sum(node.metrics.refused.values()) if node else 0,
        "expired_keys": 0,
        "evicted_keys": store_status.get("evicted", 0),
        "keyspace_hits": store_status.get("hits", 0),
        "keyspace_misses": store_status.get("misses", 0),
        "pubsub_channels": 0,
        "pubsub_patterns": 0,
    }


@command("config", -2, "server")
def config(session: Session, arguments: Sequence[bytes]) -> Steps[object]:
    """``CONFIG GET pattern ...``: return the matching parameters, among the few that monitoring tools ask about."""
    if arguments[0].upper() != b"GET" or len(arguments) < 2:
        raise ErrorReply("ERR Only CONFIG GET is supported. Configure the node with its command-line flags.")
    if sum(map(len, arguments[1:])) > KEY_BYTES_MAX:  # compiling them would hold up the node's other clients
        raise ErrorReply(f"ERR the patterns are longer than {KEY_BYTES_MAX:,} bytes")
    store_status = yield from ops.status()
    parameters: dict[str, Any] = {
        "maxmemory": str(store_status["max_bytes"]),
        "maxmemory-policy": _eviction_policy(session),
        "databases": str(session.limits.databases),
        "proto-max-bulk-len": str(session.limits.value_bytes_max),
        "save": "",
        "appendonly": "yes",
        "appendfsync": _append_fsync(session, store_status["durability"]),
    }
    patterns = [pattern.decode("latin-1").lower() for pattern in arguments[1:]]
    return {
        name: value for name, value in parameters.items() if any(fnmatchcase(name, pattern) for pattern in patterns)
    }


@command("slowlog", -2, "session")
def slowlog(session: Session, arguments: Sequence[bytes]) -> object:
    """``SLOWLOG LEN`` and ``SLOWLOG GET [count]``: report the node's slow calls, newest first.

    A negative count means all.

    As in Redis, an entry is a list: an id, the time in seconds since the epoch, the duration in microseconds, the
    command, the client's address and the client's name. The name is always empty here.
    """
    subcommand, rest = arguments[0].upper(), arguments[1:]
    if session.service is None:
        raise ErrorReply("ERR SLOWLOG is only available on a node's Redis port. Run manage.py keyspace_slowlog.")
    slow_calls = session.service.metrics.slow_calls
    if subcommand == b"LEN" and not rest:
        return len(slow_calls.latest)
    if subcommand != b"GET" or len(rest) > 1:
        raise _unknown_subcommand_error("slowlog", subcommand)
    count = integer_of(rest[0]) if rest else SLOW_CALLS_DEFAULT
    newest_first = list(reversed(slow_calls.latest))
    return [
        [
            slow_calls.number - offset,
            int(call.at_s),
            int(call.seconds * 1_000_000),
            [call.operation, *call.keys],
            call.client,
            "",
        ]
        for offset, call in enumerate(newest_first[: count if count >= 0 else None])
    ]

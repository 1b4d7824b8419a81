"""The state that all cache objects of an alias share in a process: engine, codec, counters.

Django makes one backend object per thread and per task, and a site may make one per call. So the objects are thin, and
everything expensive is here, once per ``LOCATION`` and ``OPTIONS``.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.backend.fallbacks import OutageLog
from django_keyspace.backend.pending_deletes import InvalidatingEngine
from django_keyspace.backend.values.codec import Codec
from django_keyspace.backend.values.compression_when_full import Fullness
from django_keyspace.client.consistency import LeveledEngine, ReadNote
from django_keyspace.client.embedded import EmbeddedEngine, Engine
from django_keyspace.conf import REQUEST, Config, make_config
from django_keyspace.status_codes import Status
from django_keyspace.store import Counters, open_store

if TYPE_CHECKING:
    from django_keyspace.client.local_replica import Replica

_REMEMBERED_MAX: Final = 256


class AliasState:
    """The shared part of an alias.

    Attributes:
        config: the alias's checked settings.
        engine: runs the operations.
        codec: encodes and decodes values.
        counters: hits and misses of this process.
        outages: counts the errors that became misses.
        store_id: the location and the database.
        pending: repeats failed invalidations of tags, and releases of leases.
        invalidations: with ``on_error="miss"``, the same object. It then also remembers the keys of failed writes.
        last_status: status of the last call, per thread and task.
        last_read: where the last read with a level was answered, per thread and task.
        safe_engine: the engine with safe reads, whatever the option ``consistency`` says.
        replica: the node on this host whose store the alias reads: see the option of this name.
        revalidate_from_s: when to try conditional reads again, after an older node has refused one.
        scripts: the Lua sources from ``load_script``, by name.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self.outages = OutageLog()
        self.last_status: ContextVar[Status | None] = ContextVar("django_keyspace_last_status", default=None)
        self.last_read: ContextVar[ReadNote | None] = ContextVar("django_keyspace_last_read", default=None)
        self.revalidate_from_s = 0.0
        self.scripts: dict[str, str] = {}
        self.replica: Replica | None = None
        self.engine: Engine
        if config.is_remote:
            from django_keyspace.client.remote import remote_engine

            remote = remote_engine(
                config.location,
                timeout_ms=config.timeout_ms,
                leader_timeout_ms=config.leader_timeout_ms,
                security=config.security,
            )
            self.safe_engine: Engine = remote
            self.engine = self.safe_engine
            if config.replica is not None:
                from django_keyspace.client.local_replica import replica_of
                from django_keyspace.client.replica_engine import LocalReplicaEngine, leveled

                self.replica = replica_of(remote, config.replica, config.security, config.replica_by_default)
                self.engine = self.safe_engine = reading_engine = LocalReplicaEngine(remote, self.replica)
                if config.node_level != "safe":
                    self.engine = leveled(
                        reading_engine, config.consistency, config.max_staleness_ms, self.last_read.set
                    )
            elif config.node_level != "safe":
                self.engine = LeveledEngine(
                    self.safe_engine, config.consistency, config.max_staleness_ms, self.last_read.set
                )
            if config.consistency == REQUEST:
                from django_keyspace.backend.request_reads import RequestEngine

                self.engine = RequestEngine(self.safe_engine, config, self.last_read.set)
            self.counters = Counters()
            self.codec = Codec(config, lacks_room=Fullness(remote))
        else:
            store = open_store(config.location, config.store)
            self.engine = self.safe_engine = EmbeddedEngine(store, config.timeout_ms)
            self.counters = store.counters
            self.codec = Codec(config, lacks_room=store.is_filling)
        self.store_id = (config.location, config.database)
        self.pending = InvalidatingEngine(self.engine, config, remote if config.is_remote else None)
        self.invalidations = self.pending if config.on_error == "miss" else None
        self.engine = self.invalidations or self.engine


_runtimes: dict[Config, AliasState] = {}
_by_identity: dict[tuple[Any, int], tuple[Any, AliasState]] = {}


def get_alias_state(location: Any, options: Mapping[str, Any]) -> AliasState:
    """Return the shared state of an alias.

    Arguments:
        location: the alias's ``LOCATION``.
        options: the alias's ``OPTIONS``; the same object means the same options, as in Django's settings.
    Raises:
        ConfigurationError: see :func:`django_keyspace.conf.make_config`.
    """
    identity = (str(location), id(options))
    remembered = _by_identity.get(identity)
    if remembered is not None and remembered[0] is options:
        return remembered[1]
    runtime = alias_state_for(make_config(location, options))
    if len(_by_identity) >= _REMEMBERED_MAX:
        _by_identity.clear()
    _by_identity[identity] = (options, runtime)
    return runtime


def alias_state_for(config: Config) -> AliasState:
    """Return the shared state of the aliases with a configuration."""
    # No lock: a signal handler may reenter this function. A duplicate state is harmless, since stores and connections
    # are shared anyway.
    return _runtimes.get(config) or _runtimes.setdefault(config, AliasState(config))


def forget_alias_states() -> None:
    """Forget every alias, so that the next backend object creates new state. For tests and for changed settings."""
    _by_identity.clear()
    _runtimes.clear()

"""Finds modules by the paths that they had in 0.1.0, for programs and pickles that name these."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    from importlib.abc import Loader

PACKAGES: Final = frozenset({"backend.cluster", "backend.keyspace", "backend.kyoto", "backend.models"})
"""Folders that are gone."""
MODULES: Final = {
    "addresses": "protocol.addresses",
    "arguments": "operations.arguments",
    "backend.beside": "client.replica_engine",
    "backend.blocking": "client.sync_pool",
    "backend.breaker": "client.circuit_breaker",
    "backend.bulk": "backend.bulk_commands",
    "backend.cluster.drivers": "client.cluster_calls",
    "backend.cluster.knowledge": "client.topology",
    "backend.cluster.route": "client.retries",
    "backend.degrade": "backend.fallbacks",
    "backend.dirty": "backend.dirty_reads",
    "backend.embedded": "client.embedded",
    "backend.expire": "backend.timeouts",
    "backend.extras": "backend.commands",
    "backend.flight": "backend.single_flight",
    "backend.keyspace.commands": "keyspace.commands",
    "backend.keyspace.conversation": "keyspace.base_client",
    "backend.keyspace.masters": "keyspace.node_discovery",
    "backend.keyspace.results": "keyspace.result",
    "backend.keyspace.submission": "keyspace.batches",
    "backend.kyoto.arguments": "kyoto.arguments",
    "backend.kyoto.client": "kyoto.base_client",
    "backend.kyoto.cursors": "kyoto.cursor",
    "backend.kyoto.embedded": "kyoto.embedded_server",
    "backend.kyoto.errors": "kyoto.errors",
    "backend.kyoto.figures": "protocol.kyoto_report",
    "backend.kyoto.misc": "kyoto.tyrant_misc",
    "backend.kyoto.places": "kyoto.locations",
    "backend.kyoto.queue": "kyoto.queue",
    "backend.kyoto.scripts": "kyoto.scripts",
    "backend.kyoto.serializers": "kyoto.serializers",
    "backend.kyoto.tycoon": "kyoto.tycoon",
    "backend.kyoto.tyrant": "kyoto.tyrant",
    "backend.levels": "client.consistency",
    "backend.listing": "backend.scans",
    "backend.methods": "backend.mixin_base",
    "backend.models.access": "kv.records",
    "backend.models.aggregates": "kv.aggregates",
    "backend.models.base": "kv.model",
    "backend.models.bulk": "kv.bulk_writes",
    "backend.models.cursor": "kv.cursor",
    "backend.models.definition": "kv.metaclass",
    "backend.models.errors": "kv.errors",
    "backend.models.expressions": "kv.expressions",
    "backend.models.fields": "kv.fields",
    "backend.models.forms": "kv.forms",
    "backend.models.layout": "kv.key_layout",
    "backend.models.lookups": "kv.lookups",
    "backend.models.manager": "kv.manager",
    "backend.models.options": "kv.meta_options",
    "backend.models.ordering": "kv.ordered_encoding",
    "backend.models.planner": "kv.planner",
    "backend.models.query": "kv.queryset",
    "backend.models.query_writes": "kv.queryset",
    "backend.models.reads": "kv.queryset",
    "backend.models.registry": "kv.registry",
    "backend.models.schema": "kv.index_status",
    "backend.models.signals": "kv.signals",
    "backend.models.storage": "kv.storage",
    "backend.models.transfer": "kv.dump",
    "backend.models.upkeep": "kv.index_repair",
    "backend.models.writes": "kv.indexed_writes",
    "backend.multiplexed": "client.async_pool",
    "backend.replica": "client.local_replica",
    "backend.routing": "client.session_protocol",
    "backend.runtime": "backend.alias",
    "backend.search": "backend.key_search",
    "backend.sessions": "client.deduplication",
    "backend.transport": "client.remote",
    "backend.waiting": "backend.waiting_steps",
    "handshake": "protocol.shared_secret",
    "management.importing": "management.import_sources",
    "management.live": "management.live_table",
    "management.local": "management.local_cluster",
    "management.nodes": "management.node_client",
    "node.applier": "node.replication.applier",
    "node.auth": "node.tls",
    "node.barrier": "node.script_barrier",
    "node.beside": "node.state.staleness_publisher",
    "node.bootstrap": "node.cluster.bootstrap",
    "node.changes": "node.replication.membership",
    "node.clock": "node.io.clock",
    "node.clustered": "node.cluster.node",
    "node.connection": "node.server.connection",
    "node.control": "node.server.admin",
    "node.directory": "node.replication.member_addresses",
    "node.disk": "node.io.disk",
    "node.disk_watch": "node.cluster.disk_watch",
    "node.entries": "node.state.entries",
    "node.flags": "node.cli",
    "node.folder": "node.data_folder",
    "node.freshness": "node.replication.staleness",
    "node.gathering": "node.replication.group_commit",
    "node.generations": "node.state.generations",
    "node.greeting": "node.cluster.handshake",
    "node.guard": "node.replication.fail_stop",
    "node.http": "node.server.http",
    "node.incoming": "node.replication.peer_messages",
    "node.interfaces": "node.io.interfaces",
    "node.journal.stored": "node.journal.reader",
    "node.links": "node.cluster.link",
    "node.log": "node.commit_log",
    "node.logs": "node.log_format",
    "node.machine": "node.state.state_machine",
    "node.metrics": "node.server.metrics",
    "node.notices": "node.replication.commit_notifier",
    "node.open_files": "node.server.client_limit",
    "node.operators": "node.server.status_pages",
    "node.packing": "node.replication.entry_builder",
    "node.parts": "node.replication.parts",
    "node.peers": "node.cluster.peers",
    "node.persistence": "node.replication.persistence",
    "node.proposals": "node.replication.proposals",
    "node.reading": "node.replication.reads",
    "node.reception": "node.cluster.join_requests",
    "node.recovery": "node.cluster.disaster_recovery",
    "node.runtime": "node.replication.driver",
    "node.scheduler": "node.io.scheduler",
    "node.scripts": "node.server.scripts",
    "node.service": "node.server.interfaces",
    "node.settings": "node.runtime_settings",
    "node.snapshot": "node.state.snapshot_files",
    "node.snapshot_keeper": "node.replication.snapshots",
    "node.start": "node.state.startup",
    "node.transfer": "node.state.snapshot_transfer",
    "node.upkeep": "node.replication.periodic_work",
    "node.waiting": "node.replication.pending_reads",
    "ordinary": "operations.fast_check",
    "security": "protocol.security",
    "status": "status_codes",
    "store.admission": "store.capacity",
    "store.context": "store.write_transaction",
    "store.copying": "store.backup",
    "store.deadlines": "store.expiry",
    "store.freshness": "store.staleness_record",
    "store.gate": "store.transaction_gate",
    "store.lock": "store.locking",
    "store.opening": "store.lifecycle",
    "store.overlay": "store.expiry_by_name",
    "store.readers": "store.long_readers",
    "store.replica": "store.replicated",
    "store.sessions": "store.deduplication",
    "store.visitor": "store.read_only",
    "store.writer": "store.writer_thread",
    "testing.node": "node_process",
    "wire": "protocol.frames",
}
"""Today's module for each former one. Both names give the same module object."""
_ROOT: Final = f"{__package__}."


class FormerNames:
    """Stands last on ``sys.meta_path``, so that it is only asked for what is not there.

    It has the methods of a finder and a loader without their base classes, whose import takes a tenth of this package's.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec for a former name, and None for any other."""
        name = fullname.removeprefix(_ROOT)
        if name == fullname or (name not in MODULES and name not in PACKAGES):
            return None
        return ModuleSpec(fullname, cast("Loader", self), is_package=name in PACKAGES)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        """Return today's module, or None for an empty package."""
        name = MODULES.get(spec.name.removeprefix(_ROOT))
        if name is None:
            return None
        module = import_module(_ROOT + name)
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Give the module back its own spec, which the import system has replaced."""
        if module.__spec__ is not None and module.__spec__.loader_state is not None:
            module.__spec__ = module.__spec__.loader_state

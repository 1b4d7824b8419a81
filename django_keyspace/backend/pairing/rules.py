"""Decides whether a durable alias reaches the site's own store, and records that store in SQL.

The first lasting write gives the alias's database a mark with a random id, and writes that id into the site's row in SQL. The
mark then lists the site, whose processes never need SQL again. Any other store is refused if the row names another id. A store
is also refused if its folder has a note that the site has moved. Nothing else is refused: a new site has no row.

The methods are steps. Besides operations, they yield ``(WAIT, SqlCall)``.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import secrets
from collections.abc import Callable
from dataclasses import replace
from time import monotonic
from typing import TYPE_CHECKING, Final

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

from django_keyspace.backend.config.options import Config
from django_keyspace.backend.pairing.lasting_writes import is_lasting
from django_keyspace.backend.pairing.refusals import lost_store, moved_store
from django_keyspace.backend.pairing.site import Site, find_site
from django_keyspace.backend.pairing.sql_call import SqlCall
from django_keyspace.backend.pairing.sql_table import Lookup, SqlTable
from django_keyspace.client.embedded import EmbeddedEngine, Engine
from django_keyspace.exceptions import OUTAGES, ConfigurationError, KeyspaceError, StorageError, WrongStore
from django_keyspace.operations import CHANGES, HEALTH_CHECKS, Call, changes_data
from django_keyspace.operations.durability import SYNCHRONIZE
from django_keyspace.operations.steps import Steps, run_steps
from django_keyspace.store.files import moved_note
from django_keyspace.store.files.folder import DATA_FILE, STATE_FILE, Folder
from django_keyspace.store.records.store_mark import Mark, Origin, change_mark, read_mark

if TYPE_CHECKING:
    from django_keyspace.client.remote import RemoteEngine

logger = logging.getLogger("django_keyspace.backend")

WAIT: Final = "wait for SQL"
CHECK_INTERVAL_S: Final = 1.0
CALL_WAIT_S: Final = 2.0
"""How long a call of the site waits for SQL. It then carries on without the reply."""
COMMAND_WAIT_S: Final = 5.0
_ADOPTION_WAIT_S: Final = 30.0
_RECORD_PAUSE_S_MIN: Final = 1.0
_RECORD_PAUSE_S_MAX: Final = 300.0
_SITES_MAX: Final = 32
"""A site that has dropped off a mark's list only has to ask SQL again."""


class Pairing:
    """What a process knows about the store of one alias. It has no lock, since a signal handler may use the cache.

    Arguments:
        engine: reaches the store with safe reads, and checks nothing.
        remote: the lowest engine, unless the alias has a folder.

    Attributes:
        due_s: from when on a call has to run :meth:`before`, by the monotonic clock.
        watched: the names of the operations that always have to run it. Empty once there is nothing left to record.
    """

    def __init__(self, config: Config, engine: Engine, remote: RemoteEngine | None) -> None:
        self.due_s = -math.inf
        self.watched: frozenset[str] = frozenset()
        self._config = config
        self._engine = engine
        self._store = engine.store if isinstance(engine, EmbeddedEngine) else None
        self._remote = remote
        self._connections_checked = 0
        self._mark = Mark()
        # The latest search for the site's row. It is outdated once the mark changes.
        self._look_up: SqlCall | None = None
        self._tried_origin: Origin | None = None
        self._next_record_s = -math.inf
        self._record_pause_s = _RECORD_PAUSE_S_MIN

    @functools.cached_property
    def site(self) -> Site | None:
        """The alias and its site; None if nothing is checked. It is found at the first call, when the settings are ready."""
        return find_site(self._config)

    def run[Result](self, steps: Steps[Result]) -> Result:
        """Run steps of this class in the calling thread."""
        execute = self._engine.execute
        return run_steps(steps, lambda call: call[1].wait() if call[0] is WAIT else execute(*call))

    # --- the site's calls

    def has_new_connection(self) -> bool:
        """Return whether this process has connected to a node since the last check, perhaps for another alias."""
        return self._remote is not None and self._remote.connections_opened != self._connections_checked

    def is_due(self) -> bool:
        """Return whether the store has to be checked."""
        return monotonic() >= self.due_s or self.has_new_connection()

    def after(self, call: Call) -> Steps[None]:
        """Check the store if a call has opened a connection. Raises WrongStore."""
        site = self.site
        if site is not None and self.has_new_connection():
            # An outage must not hide the result of a call that has ended. The check then stays due.
            with contextlib.suppress(*OUTAGES):
                yield from self._check(site, call)

    def before(self, call: Call) -> Steps[None]:
        """Do what is due before a call. Raises WrongStore, or the outage that the call itself would meet."""
        site = self.site
        if site is None:
            self.due_s = math.inf
            self._remote = None
            return
        # Unlike the read of the mark, a health check must not wait for a node that restarts. So it goes first.
        is_checked_afterwards = self._remote is not None and call[0] in HEALTH_CHECKS
        if self.is_due() and not is_checked_afterwards:
            yield from self._check(site, call)
        if call[0] not in self.watched:
            return
        try:
            if (origin := self._origin_to_retire(site)) and changes_data(call):
                yield from self._retire(origin)
            if self._is_unrecorded(site) and monotonic() >= self._next_record_s and is_lasting(call):
                yield from self._record_soon(site)
        except StorageError:
            return  # the call may still fit into a full store, and a later one tries again

    def _check(self, site: Site, call: Call) -> Steps[None]:
        """Read the mark for a call, and raise WrongStore if it is not the site's. The next call then checks again."""
        self._refuse_moved_folder(site)
        # A call that needs no leader must not wait for one here.
        is_dirty = call[0] in HEALTH_CHECKS or call[:2] == ("at", "dirty")
        self._note_mark(site, (yield from self._read_mark(is_dirty=is_dirty)))
        # Taken now, because that read may itself have connected.
        connections_opened = self._remote.connections_opened if self._remote else 0
        is_decided = True
        if site.table is not None and site.digest not in self._mark.sites:
            lookup = yield WAIT, self._current_look_up(site, site.table)
            is_decided = lookup is not None
            if lookup is not None:
                yield from self._refuse_contradiction(site, lookup)
        self._connections_checked = connections_opened
        # Nodes cannot be exchanged without a new connection.
        self.due_s = math.inf if is_decided and self._store is None else monotonic() + CHECK_INTERVAL_S

    def _current_look_up(self, site: Site, table: SqlTable) -> SqlCall:
        """Return the latest search for the site's row, or a new one. While SQL is down, only the first is waited for."""
        sql_call = self._look_up
        if sql_call is None or sql_call.should_be_repeated:
            wait_s = CALL_WAIT_S if sql_call is None else 0.0
            sql_call = self._look_up = SqlCall(lambda: table.look_up(site.digest), site.alias, wait_s)
        return sql_call

    def _read_mark(self, *, is_dirty: bool = False) -> Steps[Mark]:
        """Return the mark. A missing store is not created, so that ``keyspace_restore --data`` can still use its folder."""
        if self._has_no_store():
            return Mark()
        return (yield from read_mark(self._config.database, is_dirty=is_dirty))

    def _has_no_store(self) -> bool:
        store = self._store
        if store is None or store.is_open:
            return False
        return not any(os.path.exists(os.path.join(store.path, name)) for name in (STATE_FILE, DATA_FILE))

    def _note_mark(self, site: Site, mark: Mark) -> None:
        if mark != self._mark:
            self._look_up = None
        self._mark = mark
        has_work = self._is_unrecorded(site) or self._origin_to_retire(site) is not None
        self.watched = CHANGES if has_work else frozenset()

    def _refuse_moved_folder(self, site: Site) -> None:
        if self._store is None:
            return
        if new_location := moved_note.new_locations(self._store.path).get(self._config.database):
            raise moved_store(site.alias, self._config.location, new_location)

    def _refuse_contradiction(self, site: Site, lookup: Lookup) -> Steps[None]:
        """Raise WrongStore if the site's row names another store than the mark does."""
        row = lookup.row
        if row is None or _fits(self._mark, row.store_id):
            return
        # Another process may just have marked the store, or a lagging node may have answered.
        latest_mark = Mark() if self._has_no_store() else (yield from self._change_mark(lambda mark: mark))
        self._note_mark(site, latest_mark)
        if not _fits(latest_mark, row.store_id):
            self.due_s = -math.inf
            raise lost_store(site.alias, self._config.location, latest_mark, row)

    def _change_mark(self, change: Callable[[Mark], Mark]) -> Steps[Mark]:
        return change_mark(self._config.database, change)

    # --- recording the store

    def _is_unrecorded(self, site: Site) -> bool:
        """Return whether a lasting write has to record the store. A developer may delete a store, or have several."""
        return site.table is not None and site.digest not in self._mark.sites and not settings.DEBUG

    def _record_soon(self, site: Site) -> Steps[None]:
        """Record the store, or leave that to the commit of the caller's SQLite transaction."""
        # The other threads of this process need not repeat it.
        self._next_record_s = monotonic() + _RECORD_PAUSE_S_MIN
        connection = connections[DEFAULT_DB_ALIAS]
        if connection.vendor == "sqlite" and connection.in_atomic_block:
            # A write of another connection would wait for this transaction, or make its next write fail.
            connection.on_commit(lambda: self.run(self._record(site)), robust=True)
        else:
            yield from self._record(site)

    def _record(self, site: Site) -> Steps[None]:
        """Mark the store, and write the site's row. If SQL is down or lacks the table, a later write tries again."""
        table = site.table
        if table is None:
            return
        self._next_record_s = monotonic() + self._record_pause_s
        self._record_pause_s = min(2 * self._record_pause_s, _RECORD_PAUSE_S_MAX)
        # SQL comes first. A store that replaces a lost one must stay unmarked, so that a restore can pass its id on.
        sql_call = self._look_up = SqlCall(lambda: table.look_up(site.digest), site.alias, CALL_WAIT_S)
        lookup = yield WAIT, sql_call
        if lookup is None or not lookup.has_table:
            return
        yield from self._refuse_contradiction(site, lookup)
        store_id = yield from self._give_id(site, lookup.row.store_id if lookup.row else None)
        write_row = functools.partial(table.record, site.digest, site.alias, store_id, self._config.location)
        sql_call = self._look_up = SqlCall(write_row, site.alias, CALL_WAIT_S)
        lookup = yield WAIT, sql_call
        if lookup is not None and lookup.has_table:
            # Another host may have recorded its own folder first.
            yield from self._refuse_contradiction(site, lookup)
            yield from self._list_site(site)

    def _give_id(self, site: Site, recorded_id: str | None = None) -> Steps[str]:
        """Return the store's id. A store without one gets ``recorded_id``, or else a new one."""
        new_id = recorded_id or secrets.token_hex(16)
        mark = yield from self._change_mark(
            lambda old: replace(old, store_id=old.store_id or new_id, is_restored=False)
        )
        # Whatever the alias's durability, a power cut must not leave SQL with an id that the store has lost.
        yield SYNCHRONIZE
        self._note_mark(site, mark)
        return mark.store_id or new_id

    def _list_site(self, site: Site) -> Steps[None]:
        """Note in the mark that the site's row has its id."""

        def with_site(mark: Mark) -> Mark:
            if site.digest in mark.sites:
                return mark
            return replace(mark, sites=(*mark.sites, site.digest)[-_SITES_MAX:])

        self._note_mark(site, (yield from self._change_mark(with_site)))

    # --- retiring the folder that the site has left

    def _origin_to_retire(self, site: Site) -> Origin | None:
        origin = self._mark.origin
        if origin is None or origin == self._tried_origin or settings.DEBUG:
            return None
        return origin if site.digest in origin.sites else None

    def _retire(self, origin: Origin) -> Steps[None]:
        """Leave a note in the folder from which this store was copied. If it is not on this host, another process may."""
        self._tried_origin = origin
        try:
            if not os.path.exists(os.path.join(origin.folder, STATE_FILE)):
                return
            if Folder(origin.folder).refresh().store_id != origin.folder_id:
                return
            moved_note.note_move(origin.folder, origin.database, self._config.location)
        except (OSError, StorageError) as error:
            logger.warning("The folder %s cannot be retired, so move it aside: %s", origin.folder, error)
            return
        # Otherwise a later process would undo keyspace_adopt.
        self._mark = yield from self._change_mark(lambda mark: replace(mark, origin=None))

    # --- commands

    def verify(self) -> None:
        """Raise WrongStore unless the store is the site's. This asks SQL even if the mark lists the site.

        If SQL or the store cannot be reached, nothing is refused.
        """
        site = self.site
        if site is None:
            return
        self._refuse_moved_folder(site)
        table = site.table
        if table is None:
            return
        lookup = SqlCall(lambda: table.look_up(site.digest), site.alias, COMMAND_WAIT_S).wait()
        if lookup is None or not lookup.has_table:
            return
        try:
            self._note_mark(site, self.run(self._read_mark()))
            self.run(self._refuse_contradiction(site, lookup))
            # SQL was restored or upgraded since, and the site's processes will not ask it again.
            if lookup.row is None and site.digest in self._mark.sites and not settings.DEBUG:
                self.run(self._record(site))
        except WrongStore:
            raise
        except KeyspaceError:
            return  # the command meets this error itself, and has its own way to report it

    def adopt(self, site: Site) -> bool:
        """Accept the store as it is. Returns whether SQL has recorded that, which it cannot without the table.

        Raises:
            KeyspaceError: the store or SQL cannot be reached.
        """
        table = site.table
        is_recorded = False
        if table is not None and self._ask_or_raise(site, lambda: table.look_up(site.digest)).has_table:
            store_id = self.run(self._give_id(site))
            location = self._config.location
            self._ask_or_raise(site, lambda: table.record(site.digest, site.alias, store_id, location, replaces=True))
            self.run(self._list_site(site))
            is_recorded = True
        if self._store is not None:
            try:
                moved_note.forget_move(self._store.path, self._config.database)
            except OSError as error:
                raise StorageError(
                    f"{moved_note.MOVED_FILE} in {self._store.path} cannot be changed: {error.strerror}. Run the "
                    "command as the folder's owner."
                ) from error
        return is_recorded

    def _ask_or_raise(self, site: Site, method: Callable[[], Lookup]) -> Lookup:
        sql_call = SqlCall(method, site.alias, _ADOPTION_WAIT_S)
        lookup = sql_call.wait()
        if lookup is None:
            raise ConfigurationError(
                f"SQL could not record the store of the alias {site.alias!r}: {sql_call.error or 'it did not reply'}. "
                "Check DATABASES, and run the command again."
            )
        return lookup


def _fits(mark: Mark, recorded_id: str) -> bool:
    return mark.is_restored or mark.store_id == recorded_id

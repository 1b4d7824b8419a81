"""Archives a store continuously: one round each second, whatever fails in between."""

import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from django.core.management.base import CommandError

from django_keyspace._platform import steady_s
from django_keyspace._platform.features import require_page_stamps
from django_keyspace._platform.freeze_guard import FreezeGuard
from django_keyspace.exceptions import (
    AuthenticationFailed,
    ConfigurationError,
    ForeignStore,
    KeyspaceError,
    NotSupported,
    UnknownOperation,
    WrongStore,
)
from django_keyspace.store.files.file_ownership import make_folders
from django_keyspace.store.stores.mirror import ScratchFailed
from django_keyspace.tools.archive.files import Origin, disk_errors
from django_keyspace.tools.archive.session import Report, Session, Stopped, StoreReplaced
from django_keyspace.tools.archive.sources import FROZEN_S, ChangeSource, change_source
from django_keyspace.tools.archive.times import site_time_zone
from django_keyspace.tools.archive.writer import ArchiveChanged
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.backup import site_description
from django_keyspace.tools.transfer.run_lock import run_lock

ROUND_S = 1.0
"""It is not Final, because tests lower it."""
_RELOAD_PAUSE_ROUNDS: Final = 10
_LOCK_FILE: Final = ".follower.lock"
_SETUP_ERRORS: Final = (ConfigurationError, AuthenticationFailed, NotSupported, ForeignStore, WrongStore, CommandError)
"""Before the first round, these end the follower. Afterwards, an operator may be at work, so it waits."""


class Follower:
    """Runs the rounds, and recovers from errors.

    Arguments:
        open_target: returns the store to follow, or raises if the site refuses it. It is called again whenever the store
            may have been replaced.
        member: the cluster member to read from; None to choose one.
        inform, warn: get sentences about progress, and about trouble. Each trouble is reported once.
    """

    def __init__(
        self,
        open_target: Callable[[], Target],
        folder: str,
        keep_ms: int,
        *,
        member: str | None = None,
        inform: Report,
        warn: Report,
    ) -> None:
        self._open_target = open_target
        self._folder = folder
        self._keep_ms = keep_ms
        self._member = member
        self._inform = inform
        self._warn = warn
        self._is_stopping = False
        self._session: Session | None = None
        self._source: ChangeSource | None = None
        self._site = Origin()
        self._has_succeeded = False
        self._trouble: str | None = ""  # None while all is well

    def stop(self) -> None:
        """Make :meth:`run` return after one more round. A signal handler may call it."""
        self._is_stopping = True

    def run(self) -> None:
        """Follow the store until :meth:`stop`. Raises KeyspaceError or CommandError if it cannot even begin."""
        require_page_stamps()
        store = self._open_guarded().store  # before anything is created
        if store is not None and Path(self._folder).resolve().is_relative_to(store.path):
            raise ConfigurationError(
                f"{self._folder} is in the store's own folder, and would be lost with it. Nothing was written. Name another."
            )
        if os.path.exists(self._folder) and not os.path.isdir(self._folder):
            raise ConfigurationError(
                f"{self._folder} is a file. Nothing was written. With --follow, --to names a folder."
            )
        with disk_errors("create", self._folder):
            make_folders(self._folder)
        refusal = f"Another follower writes to {self._folder}. Nothing was written. Give each its own folder."
        with run_lock(os.path.join(self._folder, _LOCK_FILE), refusal), suppress(Stopped):
            try:
                self._run_rounds()
            finally:
                self._close_source()
                self._close_session()

    def _open_guarded(self) -> Target:
        # Opening a folder takes its writer lock.
        with closing(FreezeGuard(FROZEN_S)) as guard, guard.armed():
            return self._open_target()

    def _run_rounds(self) -> None:
        while True:
            is_last = self._is_stopping
            next_round_s = steady_s() + ROUND_S
            try:
                self._run_round(next_round_s, is_last=is_last)
            except StoreReplaced, ArchiveChanged:
                raise
            except (KeyspaceError, CommandError) as error:
                if isinstance(error, _SETUP_ERRORS) and not self._has_succeeded:
                    raise
                self._recover(error)
                if isinstance(error, ScratchFailed):
                    # Starting over reads the whole archive and the whole store.
                    next_round_s += _RELOAD_PAUSE_ROUNDS * ROUND_S
            if is_last:
                return
            while not self._is_stopping and (pause_s := next_round_s - steady_s()) > 0:
                time.sleep(min(pause_s, ROUND_S))

    def _run_round(self, next_round_s: float, *, is_last: bool) -> None:
        if self._session is None:
            self._session = Session(
                self._folder, self._keep_ms, self._warn, lambda: self._is_stopping, self._open_guarded
            )
        if self._source is None:
            target = self._open_guarded()
            description = site_description(target)
            self._site = Origin(
                database=description.database,
                aliases=description.aliases,
                location_id=description.location_id,
                time_zone=site_time_zone(),
            )
            self._source = change_source(target, self._member)
        self._session.run_round(self._source, self._site, is_last=is_last)
        self._has_succeeded = True
        if self._trouble is not None:
            self._trouble = None
            self._inform(f"{self._folder} is up to date, and follows {self._source.name}.")
        if not is_last:
            # Under constant load, a base still gets a share of the time.
            self._session.work_on_base(max(next_round_s, steady_s() + ROUND_S / 4))

    def _recover(self, error: Exception) -> None:
        sentence = str(error)
        if isinstance(error, UnknownOperation):
            sentence = "The node is of an earlier release, which cannot be followed. Upgrade it."
        # Numbers in a message, such as the free bytes, differ from one attempt to the next.
        trouble = "".join(character for character in sentence if not character.isdigit())
        if trouble != self._trouble:
            self._trouble = trouble
            self._warn(f"{sentence} The backup waits, and tries again.")
        if isinstance(error, ScratchFailed):
            self._close_session()
        elif self._session is None or not self._session.is_waiting_for_disk:
            self._close_source()

    def _close_source(self) -> None:
        if self._source is not None:
            self._source.close()
            self._source = None

    def _close_session(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None

"""Sends a transaction as one ``atomic`` operation.

Its conditions are those of the written models' schemas, then the objects that the block has read, its conditions on keys,
the keys that it has read, and last that no other writer has the turn. Only the first failure is reported, so a key that was
both read and required raises ``ConditionFailed``. Its calls are those on keys, then the last state of each record and index
entry.
"""

import contextlib
from collections.abc import Iterable
from typing import Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.sync_async.effects import EffectRunner
from django_keyspace.exceptions import TransportError, UnknownOutcome
from django_keyspace.kv.access.transaction import Transaction, planned_schema
from django_keyspace.kv.access.view import Condition
from django_keyspace.kv.attempts import limited_attempts
from django_keyspace.kv.codec.codec import make_record
from django_keyspace.kv.errors import Conflict
from django_keyspace.kv.writes.commits import DataChanged, SchemaChanged, TurnHeld, send_commit
from django_keyspace.kv.writes.turns import (
    FEW_OBJECTS,
    Turns,
    key_turn,
    key_turns_to_respect,
    model_turn,
    turns_to_respect,
    turns_to_take,
)
from django_keyspace.operations import Call, Expire, changes_data, named_keys, ops
from django_keyspace.operations.steps import Steps, map_calls
from django_keyspace.store.records.record import payload_of

_ABSENT_KEY: Final = b"tnever stored"


class Commit(EffectRunner):
    """The commit of one transaction.

    Arguments:
        turns: those of a function that runs again after a conflict; None for any other block.

    Attributes:
        conflict: the error that the commit has raised because of a rival, if any.
        contested_turns: the turns that would have prevented that conflict.
    """

    def __init__(self, transaction: Transaction, turns: Turns | None) -> None:
        self.conflict: Conflict | None = None
        self.contested_turns: list[bytes] = []
        self._turns = turns or Turns(transaction.view.database)
        self._is_repeated = turns is not None
        self._written_keys: set[bytes] = set()
        self._cache = cache = transaction.cache
        self._transaction = transaction
        # With the cache's own engine, on_error="miss" could bypass the store, and delete the block's keys later.
        self._send_operation = cache._alias_state.safe_engine.execute
        self._asend_operation = cache._alias_state.safe_engine.aexecute

    def steps(self, key_block: Call | None) -> Steps[tuple[bool, Any]]:
        """Commit the transaction together with an ``atomic`` call on keys, and return the result of that call.

        Raises:
            Conflict: something that the block has read has changed.
        """
        if key_block is not None:
            # The cache's planner knows only its own database, so the objects are added to the operation that it makes.
            outcome: tuple[bool, Any] = yield from map_calls(self._cache._plan(key_block), self._add_objects)
            return outcome
        if self._transaction.view.pending:
            return (yield from self._send([], []))
        yield from self._turns.release()
        if sync_calls := self._sync_calls():
            yield from ops.atomic([], sync_calls)
        self._transaction.is_committed = True
        return True, []

    def _sync_calls(self) -> list[Call]:
        """Return a write that changes nothing, if the block confirms objects without writing any.

        Their writer may still be waiting for the disk, and a write on a durable alias waits for all earlier ones.
        """
        transaction = self._transaction
        if transaction.view.pending or not transaction.confirms_writes:
            return []
        if not self._cache._alias_state.config.sync_rule.syncs_every_write:
            return []
        return [("delete", transaction.view.database, _ABSENT_KEY)]

    def _add_objects(self, call: Call) -> Steps[Any]:
        if call[0] != "atomic":
            return (yield call)
        _, conditions, calls = call
        return (yield from self._send(conditions, calls))

    def _send(self, key_conditions: list[Any], key_calls: list[Call]) -> Steps[tuple[bool, Any]]:
        transaction = self._transaction
        view = transaction.view
        object_calls, sample_keys = view.final_calls()
        # All keys with one expiry share their new revision and deadline, so one of each is read back.
        read_back = ("get_many", view.database, list(sample_keys.values()))
        self._written_keys = {key for call in key_calls if changes_data(call) for key in named_keys(call) or ()}
        # A block that depends on nothing, such as one that only counts, cannot be outdated while it waits.
        can_retry = self._is_repeated or not (view.conditions or key_conditions or transaction.key_conditions)
        turn_keys = turns_to_respect(_records_among(view.pending), can_retry)
        turn_keys += key_turns_to_respect(self._written_keys, can_retry)
        for _ in limited_attempts(self._cache._alias_state.config.timeout_ms, "the definition of a model"):
            schemas = transaction.schemas.values()
            schema_conditions = [condition for schema in schemas for condition in schema.state.conditions]
            on_objects = [*schema_conditions, *self._object_read_conditions()]
            conditions = [*on_objects, *key_conditions, *self._key_read_conditions()]
            call = ("atomic", conditions, [*key_calls, *object_calls, *self._sync_calls(), read_back])
            match (yield from send_commit(call, len(schema_conditions), self._turns, turn_keys)):
                case SchemaChanged():
                    yield from self._reread_schemas()
                case TurnHeld(turn_key):
                    yield from self._turns.wait_for(turn_key)
                case DataChanged(position):
                    if not (yield from self._renew(conditions[position])):
                        break
                case results:
                    transaction.is_committed = True
                    self._replace_pending_records(dict(zip(sample_keys, results[-1], strict=True)))
                    return True, results[: len(key_calls)]
        key_position = position - len(on_objects)
        if 0 <= key_position < len(key_conditions):
            return False, key_position
        raise self._outdated_read(conditions[position])

    @property
    def has_several_reads(self) -> bool:
        """Whether the block has read more than one key or range, and may so have seen different moments."""
        return len(self._read_conditions()) > 1

    def verify_reads(self) -> Steps[None]:
        """Raise Conflict if something that a failed block has read has changed. Writes nothing."""
        with contextlib.suppress(TransportError, UnknownOutcome):  # an outage must not replace the block's own error
            while read_conditions := self._read_conditions():
                are_current, position = yield from ops.atomic(read_conditions, [])
                if are_current:
                    return
                if not (yield from self._renew(read_conditions[position])):
                    raise self._outdated_read(read_conditions[position])

    def _renew(self, failed_condition: tuple[int, Any]) -> Steps[bool]:
        """Replace a condition if it belongs to a count whose answer is still right. Returns whether it did."""
        view = self._transaction.view
        database, condition = failed_condition
        return database == view.database and (yield from view.renew(condition))

    def _read_conditions(self) -> list[tuple[int, Condition]]:
        return self._object_read_conditions() + self._key_read_conditions()

    def _object_read_conditions(self) -> list[tuple[int, Condition]]:
        view = self._transaction.view
        return [(view.database, condition) for condition in view.all_conditions()]

    def _key_read_conditions(self) -> list[tuple[int, Condition]]:
        return [(self._cache._database, condition) for condition in self._transaction.key_conditions]

    def _outdated_read(self, failed_condition: tuple[int, Condition]) -> Conflict:
        database, (kind, key, *_) = failed_condition
        if database == self._cache._database:
            object_turns = self._turns_of_changed_objects()
            self.contested_turns = sorted({key_turn(key), *self._turns_of_changed_keys(), *object_turns})
            name = shown(key.decode(errors="replace"), 80)
            return self._conflict(f"The key {name}, which the block had read, has changed or expired")
        self.contested_turns = self._turns_against(kind, key) + self._turns_of_changed_keys()
        return self._conflict(f"Objects of {_model_prefix_in(key)} that the block had read have changed or expired")

    def _turns_against(self, kind: str, key: bytes) -> list[bytes]:
        """Return the turns that keep rivals from breaking a condition on objects again."""
        view = self._transaction.view
        turn_key = model_turn(key)
        read_keys = _records_among(read_key for _, read_key, *_ in view.conditions)
        # A block that has read many objects of the model would lose over another one next time.
        has_read_many = sum(model_turn(read_key) == turn_key for read_key in read_keys) > FEW_OBJECTS
        if kind == "range" or key not in read_keys or has_read_many:
            return [turn_key]
        # The same goes for the other objects that it changes, such as both accounts of a transfer.
        contested_keys = {key, *self._changed_records()}
        return turns_to_take(contested_keys if len(contested_keys) <= FEW_OBJECTS else [key])

    def _changed_records(self) -> list[bytes]:
        """Return the keys of the stored objects that the block has both read and written."""
        view = self._transaction.view
        return _records_among(key for kind, key, *_ in view.conditions if kind == "revision" and key in view.pending)

    def _turns_of_changed_objects(self) -> list[bytes]:
        record_keys = self._changed_records()
        return turns_to_take(record_keys) if len(record_keys) <= FEW_OBJECTS else []

    def _turns_of_changed_keys(self) -> list[bytes]:
        """Return the turns of the keys that the block has both read and written.

        A key that it only reads, such as a tax rate, may be shared by blocks that have nothing else in common.
        """
        keys = {key for _, key, *_ in self._transaction.key_conditions} & self._written_keys
        return sorted(map(key_turn, keys)) if len(keys) <= FEW_OBJECTS else []

    def _reread_schemas(self) -> Steps[None]:
        """Take over the current schemas. Raises Conflict unless the block's reads and writes still fit them."""
        schemas = self._transaction.schemas
        for storage, planned in schemas.items():
            storage.schema.forget()
            state = yield from storage.schema.for_writing()
            current = planned_schema(storage, state)
            # A class without an index withdraws it, and makes no entries that a guard could notice. Writes do not rely
            # on that index: keyspace_reindex adds the unchanged entries that they leave out.
            has_lost_index = not self._transaction.queried_indexes[storage] <= state.ready
            if has_lost_index or current.stored_names != planned.stored_names:
                raise self._conflict(f"The stored indexes or fields of {storage.meta.label} have changed")
            schemas[storage] = current

    def _conflict(self, cause: str) -> Conflict:
        self.conflict = Conflict(
            f"{cause}, so nothing in the kv.atomic() block was written. Run the block again, or make it a function with "
            "@kv.atomic(retry=True)."
        )
        return self.conflict

    def _replace_pending_records(self, samples: dict[Expire, bytes | None]) -> None:
        """Give the objects their real revisions. ``samples`` has a stored record for each expiry, unless it has expired."""
        pending_writes = self._transaction.view.pending.values()
        sample_by_record = {pending.record: samples[pending.expire] for pending in pending_writes if pending.record}

        def committed_record(record: bytes) -> bytes:
            sample = sample_by_record.get(record)
            return record if sample is None else make_record(payload_of(record), sample)

        self._transaction.objects.replace_records(committed_record)


def _records_among(keys: Iterable[bytes]) -> list[bytes]:
    """Return the keys of records, without those of index entries. See ``key_layout.py``."""
    return [key for key in keys if key.startswith(b"r")]


def _model_prefix_in(key: bytes) -> str:
    """Return the model's prefix in the key of a record or an entry. See ``key_layout.py``."""
    prefix, _, _ = key[1:].partition(b"\0")
    return prefix.decode(errors="replace")

"""Redis' commands on hashes, sets, sorted sets and lists: a row for each one in ``operations/collections.py``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from django_keyspace.dialects.redis.protocol import NULL_ARRAY, OK, ErrorReply, MapReply, PairsReply, SetReply
from django_keyspace.dialects.redis.table import Context, command
from django_keyspace.operations import INT64_MIN, collections
from django_keyspace.operations.long_keys import with_stored_keys
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.plain_values import is_integer

_COUNT_MIN: Final = INT64_MIN // 2


def _run(row: collections.Command, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    if row.name in collections.RANDOM and len(arguments) > 1:
        count = arguments[1]
        if is_integer(count) and int(count) < _COUNT_MIN:
            hint = ", must be positive" if row.writes else ""
            raise ErrorReply(f"ERR value is out of range{hint}")
    words = list(arguments)
    if row.count_at is not None:  # the table's positions do not cover these keys
        words = with_stored_keys(words, slice(row.count_at + 1, len(row.keys_of(words)) + 1))
    result = yield collections.collection_call(context.database, row.name, words, context.flags)
    if row.reply == "ok":
        return OK
    if result is None:
        return NULL_ARRAY if row.span == "count" and len(arguments) > 1 else None
    if not isinstance(result, list | tuple):
        return result
    if row.name in ("lmpop", "zmpop"):
        key, members = result
        return [arguments[words.index(key)], members]
    if row.reply == "map":
        return MapReply(result)
    if row.reply == "pairs" and result and isinstance(result[0], list | tuple):
        return PairsReply(result)
    return SetReply(result) if row.reply == "set" else result


for _row in collections.COMMANDS.values():
    command(_row.name, _row.arity, "write" if _row.writes else "read", _row.keys)(partial(_run, _row))

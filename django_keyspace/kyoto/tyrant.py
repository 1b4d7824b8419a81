"""kt's ``TokyoTyrant`` client."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from django_keyspace._utils.units import checked_integer
from django_keyspace.dialects.kyoto import records
from django_keyspace.dialects.kyoto.misc import MiscCommands, pairs_of
from django_keyspace.dialects.kyoto.records import Encoding, Refused
from django_keyspace.exceptions import InvalidArgument, NotANumber, NumberOverflow, WrongType
from django_keyspace.kyoto.arguments import (
    check_limit,
    check_positive,
    encode_argument,
    encode_prefix,
    is_member,
    to_float,
    to_integer,
)
from django_keyspace.kyoto.base_client import Client
from django_keyspace.kyoto.locations import HOST_DEFAULT, PORT_DEFAULT
from django_keyspace.kyoto.scripts import Lua, as_integer, plain_argument, run_tokyo
from django_keyspace.kyoto.serializers import KT_BINARY, Secret, stored_form
from django_keyspace.operations import KEEP, Expire, Value
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol import kyoto_report
from django_keyspace.store.records.plain_values import text_type_of
from django_keyspace.store.records.record import ValueType
from django_keyspace.store.replies import NO_LIMIT, ReplyBudget

MATCHES_DEFAULT: Final = 1024
"""The default limit of ``match_prefix`` and ``match_regex``."""
_COMMANDS_OF_KEYS: Final = ("get", "getlist", "out", "outlist")
SUCCESS: Final = (0, "success")
NO_RECORD: Final = (22, "no record found")
EXISTS: Final = (21, "record exists")
REFUSED: Final = (9999, "miscellaneous error")


class Pairs(dict[Any, Any]):
    """A dict that iterates over its items, so that both ``for key, value in pairs`` and ``pairs[key]`` work."""

    def __iter__(self) -> Iterator[Any]:
        return iter(self.items())


class _ClientEncoding(Encoding):
    """Stores the bytes that ``misc`` gets as the client's serializer would: ``42`` stays text."""

    def __init__(self, client: Client) -> None:
        super().__init__(client._serializer.limit_bytes)
        self._client = client

    def reply_budget(self) -> ReplyBudget:
        return ReplyBudget(NO_LIMIT)

    def encode(self, data: bytes) -> Value:
        serializer = self._client._serializer
        if serializer.value_type in (ValueType.JSON, ValueType.MSGPACK):
            return serializer.encode_stored(data)
        return text_type_of(data), 0, serializer.check_size(data)

    def decode(self, record: bytes) -> bytes:
        return stored_form(record, self.value_bytes_max)[1]

    def append(self, database: int, key: bytes, data: bytes, expire: Expire = KEEP) -> Steps[None]:
        return self._client._append_steps(database, key, self.encode(data), expire)


class TokyoTyrant(Client):
    """A client with the methods of kt's ``TokyoTyrant``, for a node of this package or a store in this process.

    Arguments and errors are those of ``KyotoTycoon``. Tokyo Tyrant has one database and no expiry. So this client uses
    ``default_db``. Storing a value removes the key's deadline; incrementing and appending keep it.
    """

    def __init__(
        self,
        host: Any = HOST_DEFAULT,
        port: int = PORT_DEFAULT,
        serializer: str = KT_BINARY,
        decode_keys: bool = True,
        timeout: float | None = None,
        default_db: int | None = None,
        *,
        pickle_secret: Secret = None,
        **options: Any,
    ) -> None:
        super().__init__(host, port, serializer, decode_keys, timeout, default_db, pickle_secret, options)
        self._error: tuple[int, str] | None = None
        self._misc = MiscCommands(self._default_db, _ClientEncoding(self))
        self.lua = Lua(self)

    def close(self, allow_reuse: bool = True) -> bool:
        """Close idle connections, like ``KyotoTycoon.close``. Returns True."""
        super().close(allow_reuse)
        return True

    @property
    def error(self) -> tuple[int, str] | None:
        """The status of this client's last call for one record: a code and its text; None before the first."""
        return self._error

    def _record_status(self, succeeded: bool, failure_status: tuple[int, str] = NO_RECORD) -> bool:
        """Set :attr:`error` to success or to ``failure_status``, and return ``succeeded``."""
        self._error = SUCCESS if succeeded else failure_status
        return succeeded

    # ------------------------------------------------------------------------------------------- one record

    def get(self, key: Any) -> Any:
        """Return the value under a key, or None."""
        record = self._get_record(self._default_db, key)
        return self._decode(record) if self._record_status(record is not None) and record is not None else None

    def get_bytes(self, key: Any) -> bytes | None:
        """Return the serialized form of the value under a key, or None."""
        stored = self._get_bytes(self._default_db, key)
        self._record_status(stored is not None)
        return stored

    def set(self, key: Any, value: Any, no_reply: bool = False) -> bool | None:
        """Store a value. Returns True, or None with ``no_reply``."""
        self._record_status(self._set(self._default_db, key, self._encode(value), None))
        return None if no_reply else True

    def set_bytes(self, key: Any, value: Any) -> bool:
        """Store an already serialized value. Returns True."""
        return self._record_status(self._set(self._default_db, key, self._serializer.encode_stored(value), None))

    def add(self, key: Any, value: Any, encode_value: bool = True) -> bool:
        """Store a value if the key is missing. Returns whether it was stored."""
        encoded = self._encode_value(value, encode_value)
        return self._record_status(self._set(self._default_db, key, encoded, None, "absent"), EXISTS)

    def append(self, key: Any, value: Any, encode_value: bool = True) -> bool:
        """Append to a value, or create it. Returns True."""
        return self._record_status(self._append(self._default_db, key, self._encode_value(value, encode_value)))

    def addshl(self, key: Any, value: Any, width: int, encode_value: bool = True) -> bool:
        """Append to a value and keep its last ``width`` bytes. A missing key gets the whole value. Returns True."""
        width = check_positive("width", width, minimum=0)
        return self._record_status(
            self._append(self._default_db, key, self._encode_value(value, encode_value), KEEP, width)
        )

    def remove(self, key: Any) -> int:
        """Delete a key. Returns 1 if it existed, otherwise 0."""
        return int(self._record_status(self._remove(self._default_db, key)))

    def seize(self, key: Any, decode_value: bool = True) -> Any:
        """Atomically delete a key and return its value, or None."""
        value = self._seize(self._default_db, key, decode_value)
        self._record_status(value is not None)
        return value

    pop = seize

    def exists(self, key: Any) -> bool:
        """Return True if the key is present."""
        return self._record_status(self._exists(self._default_db, key))

    def length(self, key: Any) -> int | None:
        """Return the size of the serialized value in bytes, or None."""
        length = self._length(self._default_db, key)
        self._record_status(length is not None)
        return length

    def get_part(self, key: Any, start: int | None = None, end: int | None = None, decode_value: bool = True) -> Any:
        """Return a part of a value, or False if the key is missing or the value ends before ``start``.

        Arguments:
            start: the part's offset; None or a negative number means 0.
            end: the part's maximum length; None or a negative number means the rest of the value.
            decode_value: False treats the value as bytes, even with ``KT_BINARY``.

        With ``KT_BINARY``, ``start`` and ``end`` count characters, and the part is text. Otherwise they count bytes of
        the stored form, and the part is bytes.
        """
        offset = 0 if start is None else max(check_positive("start", start, minimum=-(2**63)), 0)
        length = -1 if end is None else check_positive("end", end, minimum=-(2**63))
        record = self._get_record(self._default_db, key)
        if not self._record_status(record is not None) or record is None:
            return False
        is_text = decode_value and self._serializer.name == KT_BINARY
        value = self._decode(record) if is_text else stored_form(record, self._serializer.limit_bytes)[1]
        if not self._record_status(offset < len(value), REFUSED):
            return False
        return value[offset:] if length < 0 else value[offset : offset + length]

    def incr(self, key: Any, n: int = 1) -> int | None:
        """Add to an integer, and return the sum. A missing key counts from 0.

        Returns None, and changes nothing, if the value is not an integer or the sum would exceed 64 bits.
        """
        total: int | None = self._increment("incr", key, to_integer("n", checked_integer("n", n)), 0)
        return total

    def incr_double(self, key: Any, n: float = 1.0) -> float | None:
        """Like :meth:`incr`, for floats."""
        total: float | None = self._increment("incr_float", key, to_float("n", n), 0.0)
        return total

    def _increment(self, operation: str, key: Any, delta: Any, default: Any) -> Any:
        """Run ``incr`` or ``incr_float``, and set :attr:`error`.

        Returns the sum, or None if the value cannot be added to.
        """
        stored_key = self._stored_key(self._default_db, key, for_write=True)
        try:
            total = self._run_write(operation, self._default_db, stored_key, delta, default, None, 0)
        except NotANumber, NumberOverflow:
            self._error = REFUSED
            return None
        self._error = SUCCESS
        return total

    # ------------------------------------------------------------------------------------------- many records

    def get_bulk(self, keys: Iterable[Any], decode_values: bool = True) -> dict[Any, Any]:
        """Return a dict of the keys that exist, in the given order."""
        return self._get_bulk(self._default_db, keys, decode_values)

    def set_bulk(
        self,
        data: Mapping[Any, Any] | None = None,
        /,
        no_reply: bool = False,
        encode_values: bool = True,
        **kwargs: Any,
    ) -> bool | None:
        """Store many values, atomically in groups of 100,000. Returns True.

        Arguments:
            data: values by key.
            **kwargs: further values by key.
        """
        values = {**(data or {}), **kwargs} if kwargs else data or {}
        self._set_bulk(self._default_db, values, None, encode_values)
        return None if no_reply else True

    def update(
        self, data: Mapping[Any, Any] | None = None, /, db: None = None, expire_time: None = None, **kwargs: Any
    ) -> bool | None:
        """Like :meth:`set_bulk`. ``db`` and ``expire_time`` are refused, since Tokyo Tyrant has neither."""
        if db is not None or expire_time is not None:
            raise InvalidArgument(
                "TokyoTyrant does not support db and expire_time. Use KyotoTycoon. Nothing was changed."
            )
        return self.set_bulk(data, **kwargs)

    def remove_bulk(self, keys: Iterable[Any]) -> bool:
        """Delete many keys. Returns True."""
        self._remove_bulk(self._default_db, keys)
        return True

    def clear(self) -> bool:
        """Delete everything in the database, including cached values. Returns True."""
        return self._clear(self._default_db)

    def count(self) -> int:
        """Return the number of keys in the database."""
        return self._count(self._default_db)

    # ------------------------------------------------------------------------------------------- as a mapping

    def __getitem__(self, key: Any) -> Any:
        """``db[key]``: as :meth:`get`. ``db["a":"b"]``: the records from one key up to another, as a dict."""
        if isinstance(key, slice):
            if key.step is not None:
                raise InvalidArgument("A slice of keys cannot have a step.")
            return self.get_range("" if key.start is None else key.start, key.stop)
        return self.get(key)

    def __setitem__(self, key: Any, value: Any) -> None:
        """``db[key] = value``: as :meth:`set`."""
        self.set(key, value)

    def __delitem__(self, key: Any) -> None:
        """``del db[key]``: like :meth:`remove`. A missing key is not an error."""
        self.remove(key)

    def __contains__(self, key: Any) -> bool:
        """``key in db``: as :meth:`exists`."""
        return self.exists(key)

    def __len__(self) -> int:
        """Return the number of keys."""
        return self.count()

    def __bool__(self) -> bool:
        """Return True, even if the database is empty."""
        return True

    def __iter__(self) -> Iterator[Any]:
        """Return the keys, in order."""
        for page in self._pages(self._default_db):
            yield from self._user_keys(page)

    # ------------------------------------------------------------------------------------------- listing and searching

    def match_prefix(self, prefix: Any, max_keys: int | None = MATCHES_DEFAULT) -> list[Any]:
        """Return the keys that begin with a prefix, in order; at most ``max_keys`` of them, all if None or negative."""
        return self._match_prefix(self._default_db, prefix, max_keys)

    def match_regex(self, regex: str, max_keys: int | None = MATCHES_DEFAULT) -> list[Any]:
        """Return the keys in which a regular expression (RE2) is found, in order. Needs the ``search`` extra."""
        return self._match_regex(self._default_db, regex, max_keys)

    def match_similar(
        self, origin: str, distance: int | None = None, max_keys: int | None = MATCHES_DEFAULT
    ) -> list[Any]:
        """Return the keys within an edit distance (1 if None) of a text, nearest first. Needs the ``search`` extra."""
        return self._match_similar(self._default_db, origin, distance, max_keys)

    def match_regexlist(
        self, regex: str, max_keys: int | None = MATCHES_DEFAULT, decode_values: bool = True
    ) -> list[tuple[Any, Any]]:
        """Like :meth:`match_regex`, but return ``(key, value)`` pairs."""
        return list(self.get_bulk(self.match_regex(regex, max_keys), decode_values).items())

    def get_rangelist(
        self, start: Any = "", stop: Any = None, max_keys: int = 0, decode_values: bool = True
    ) -> list[tuple[Any, Any]]:
        """Like :meth:`get_range`, but return ``(key, value)`` pairs."""
        decode = self._decode if decode_values else self._serialized_value
        limit = check_limit("max_keys", max_keys) or None
        start_key = encode_prefix("start", start)
        stop_key = None if stop is None else encode_prefix("stop", stop)
        scan = RangeScan(self._default_db, start=start_key, limit=limit, with_values=True)
        return [
            (self._user_key(key), decode(record)) for key, record in self._run_steps(records.collect(scan, stop_key))
        ]

    def get_range(self, start: Any, stop: Any = None, max_keys: int = 0, decode_values: bool = True) -> dict[Any, Any]:
        """Return the records from ``start`` up to but excluding ``stop``, in key order.

        Arguments:
            start: the first key; it need not exist. ``""`` starts at the beginning.
            stop: the key before which the range ends; None for no end.
            max_keys: the maximum number of records; 0 or a negative number for all.
        """
        return dict(self.get_rangelist(start, stop, max_keys, decode_values))

    def iter_from(self, start_key: Any) -> Pairs:
        """Return the records from a key on, in key order: a dict that iterates over pairs."""
        return Pairs(self.get_rangelist(start_key))

    def keys(self) -> list[Any]:
        """Return all keys, in order."""
        return self._keys(self._default_db)

    keys_fast = keys

    def values(self) -> Iterator[Any]:
        """Return all values, in key order; read a page at a time."""
        return (value for _, value in self._items(self._default_db))

    def items(self, start_key: Any = None) -> Iterator[tuple[Any, Any]]:
        """Return all ``(key, value)``, or those from a key on, in the order of the keys; read a page at a time."""
        return self._items(self._default_db, b"" if start_key is None else encode_prefix("start_key", start_key))

    def items_fast(self) -> list[tuple[Any, Any]]:
        """Return all ``(key, value)``, in the order of the keys."""
        return list(self.items())

    # -- scripts and statistics

    def script(
        self,
        name: str,
        key: Any = None,
        value: Any = None,
        encode_value: bool = True,
        decode_value: bool = False,
        as_list: bool = False,
        as_dict: bool = False,
        as_int: bool = False,
        lock_records: bool = False,
        lock_all: bool = False,
    ) -> Any:
        """Call a Lua function with a key and a value. Needs the ``lua`` extra, in the process that holds the store.

        Arguments:
            name: the name of a function in the bundled library or in the node's scripts.
            key: encoded like a record's key; None passes empty bytes.
            value: serialized as a value, unless ``encode_value`` is false; None passes empty bytes.
            decode_value: deserialize the result.
            as_list: split the result into a list of lines.
            as_dict: split the result into a dict, with a key, a tab and a value on each line.
            as_int: convert the result to an int; None if it is empty.
            lock_records, lock_all: ignored, since a function's writes are always atomic. Passing both is an error.
        Returns:
            The function's result, as bytes or converted as requested. True and False for ``true`` and ``false``.
        Raises:
            ScriptError: there is no such function, it failed, or it returned nothing. Nothing was changed.
        """
        if lock_records and lock_all:
            raise InvalidArgument("Give lock_records or lock_all, not both. Nothing was changed.")
        encoded_key = b"" if key in (None, "", b"") else self._stored_key(self._default_db, key, for_write=True)
        argument = plain_argument(self._serializer, value, encode_value)
        result = run_tokyo(self, self._default_db, name, encoded_key, argument)
        if as_list:
            lines = result.rstrip(b"\n").split(b"\n") if result else []  # scripts end each line, the last one too
            return [self._decode_result(line, decode_value) for line in lines]
        if as_dict:
            pairs = (line.partition(b"\t") for line in result.split(b"\n") if line)
            return {
                self._user_key(line_key): self._decode_result(line_value, decode_value)
                for line_key, _, line_value in pairs
            }
        if as_int:
            return as_integer(result)
        if result in (b"true", b"false"):
            return result == b"true"
        return self._decode_result(result, decode_value)

    def _decode_result(self, data: bytes, decode_value: bool) -> Any:
        return self._serializer.deserialize(data) if decode_value else data

    def setdup(self, key: Any, value: Any, encode_value: bool = True) -> bool:
        """Return False: a key cannot have duplicate values."""
        return False

    setdupback = setdup

    def optimize(self, options: str = "") -> bool:
        """Return True. The store needs no maintenance."""
        return self.synchronize()

    def defragment(self, nsteps: int | None = None) -> bool:
        """Return True. The store needs no maintenance."""
        return self.synchronize()

    def clear_cache(self) -> bool:
        """Return True. The store needs no maintenance."""
        return self.synchronize()

    def misc(
        self,
        cmd: str,
        keys: Sequence[Any] | None = None,
        data: Mapping[Any, Any] | None = None,
        update_log: bool = True,
        decode_values: bool = False,
        *,
        args: Sequence[Any] | None = None,
    ) -> list[Any] | None:
        """Run a command of Tokyo Tyrant's "misc" interface.

        Arguments:
            cmd: its name, such as ``"getlist"`` or ``"putkeep"``.
            keys: its arguments, in order.
            data: keys and values, which follow the arguments.
            update_log: ignored.
            decode_values: deserialize values in the answer.
            args: an alias of ``keys``.
        Returns:
            A list of bytes; None if the command failed, or does not exist.
        """
        arguments = [encode_argument(argument) for argument in (*(keys or ()), *(args or ()))]
        # Members may be keys or values. Only these commands are known to take nothing but keys.
        if cmd in _COMMANDS_OF_KEYS:
            for index, key in enumerate((*(keys or ()), *(args or ()))):
                if is_member(key):
                    arguments[index] = self._stored_key(self._default_db, key, for_write=cmd.startswith("out"))
        for key, value in (data or {}).items():
            stored_key = self._stored_key(self._default_db, key, for_write=True)
            arguments += [stored_key, self._serializer.check_size(self._serializer.serialize(value))]
        # Stays set unless the command succeeds, also if it raises.
        self._error = REFUSED
        # On the wire, putcat takes one pair. Here it takes any number, like ``data``.
        argument_lists = pairs_of(arguments) if cmd == "putcat" and arguments else [arguments]
        try:
            for command_arguments in argument_lists:
                results = self._run_steps(self._misc.run(cmd, list(command_arguments)))
        except Refused, WrongType:
            return None
        self._error = SUCCESS
        if decode_values and cmd != "error":
            # These commands return keys and values in turn. The others return only values.
            value_positions = slice(1, None, 2) if cmd in ("getlist", "range", "regex", "iternext") else slice(None)
            results[value_positions] = map(self._serializer.deserialize, results[value_positions])
        return results

    def status(self) -> dict[str, Any]:
        """Return the database's statistics as a dict."""
        return kyoto_report.tyrant_status(self._run_read("status"), self._default_db, self._count(self._default_db))

    @property
    def size(self) -> int:
        """The size of all databases together, in bytes."""
        return int(self._run_read("status")["used_bytes"])

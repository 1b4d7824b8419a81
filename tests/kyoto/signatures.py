"""The documented signatures of kt's classes."""

from typing import Any

from django_keyspace.kyoto import KT_BINARY, EmbeddedServer, EmbeddedTokyoTyrantServer, KyotoTycoon, TokyoTyrant

_WRITE = {"key": ..., "value": ..., "db": None, "expire_time": None}
KYOTO: dict[str, dict[str, Any] | None] = {
    "checkin": {},
    "close": {},
    "get": {"key": ..., "db": None},
    "set": _WRITE,
    "remove": {"key": ..., "db": None},
    "get_bulk": {"keys": ..., "db": None},
    "set_bulk": {"data": None, "db": None, "expire_time": None, "kwargs": ...},
    "remove_bulk": {"keys": ..., "db": None},
    "script": {"name": ..., "data": None, "encode_values": True, "kwargs": ...},
    "clear": {"db": None},
    "status": {"db": None},
    "report": {},
    "add": _WRITE,
    "replace": _WRITE,
    "append": _WRITE,
    "exists": {"key": ..., "db": None},
    "seize": {"key": ..., "db": None},
    "cas": {"key": ..., "old_val": ..., "new_val": ..., "db": None, "expire_time": None},
    "incr": {"key": ..., "n": 1, "orig": None, "db": None, "expire_time": None},
    "incr_double": {"key": ..., "n": 1.0, "orig": None, "db": None, "expire_time": None},
    "__getitem__": {"key_or_keydb": ...},
    "__setitem__": {"key_or_keydb": ..., "value_or_valueexpire": ...},
    "__delitem__": {"key_or_keydb": ...},
    "__contains__": {"key_or_keydb": ...},
    "__len__": {},
    "update": {"data": None, "db": None, "expire_time": None, "kwargs": ...},
    "pop": {"key": ..., "db": None},
    "match_prefix": {"prefix": ..., "max_keys": None, "db": None},
    "match_regex": {"regex": ..., "max_keys": None, "db": None},
    "match_similar": {"origin": ..., "distance": None, "max_keys": None, "db": None},
    "keys": {"db": None},
    "size": None,
    "path": None,
    "set_database": {"db": ...},
}
"""Arguments with their defaults; ``...`` for one without, None for a property."""
TOKYO: dict[str, dict[str, Any] | None] = {
    "checkin": {},
    "close": {},
    "get": {"key": ...},
    "set": {"key": ..., "value": ...},
    "remove": {"key": ...},
    "get_bulk": {"keys": ...},
    "set_bulk": {"data": None, "kwargs": ...},
    "remove_bulk": {"keys": ...},
    "script": {"name": ..., "key": None, "value": None},
    "clear": {},
    "status": {},
    "add": {"key": ..., "value": ...},
    "append": {"key": ..., "value": ...},
    "get_part": {"key": ..., "start": None, "end": None},
    "exists": {"key": ...},
    "incr": {"key": ..., "n": 1},
    "incr_double": {"key": ..., "n": 1.0},
    "misc": {"cmd": ..., "keys": None, "data": None},
    "__getitem__": {"key": ...},
    "__setitem__": {"key": ..., "value": ...},
    "__delitem__": {"key": ...},
    "__contains__": {"key": ...},
    "__len__": {},
    "update": {"data": None, "db": None, "expire_time": None, "kwargs": ...},
    "size": None,
    "error": None,
    "get_range": {"start": ..., "stop": None, "max_keys": 0},
    "match_prefix": {"prefix": ..., "max_keys": 1024},
    "match_regex": {"regex": ..., "max_keys": 1024},
    "iter_from": {"start_key": ...},
    "keys": {},
}
DOCUMENTED = {"db": KYOTO, "tt": TOKYO}
_CLIENT = {"host": "127.0.0.1", "port": 1978, "serializer": KT_BINARY, "decode_keys": True, "timeout": None}
_SERVER = {"host": "127.0.0.1", "port": None, "database": "*", "server_args": None}
CONSTRUCTORS: dict[type, dict[str, Any]] = {
    # kt has 0. None means that too, unless the URL names a database.
    KyotoTycoon: {**_CLIENT, "default_db": None},
    TokyoTyrant: {**_CLIENT, "default_db": None},
    EmbeddedServer: {"server": "ktserver", **_SERVER},
    EmbeddedTokyoTyrantServer: {"server": "ttserver", **_SERVER},
}

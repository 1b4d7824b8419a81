"""The reference model: what each cache method returns, on a dict."""

import re
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any
from unittest.mock import ANY

from django_keyspace.exceptions import MissingKey, NotANumber, WrongType

NATIVE = (str, bytes, int, float, bool)
HOUR = 3600
Tags = list[str] | None


@dataclass
class Model:
    """Has the cache's methods under the same names.

    Attributes:
        values: what a read must return.
        timeouts: of these values, in seconds.
        tags: of these values.
        unreadable: keys that may hold an unreadable record. Key listings and delete counts may include them.
    """

    values: dict[str, Any] = field(default_factory=dict)
    timeouts: dict[str, int | None] = field(default_factory=dict)
    unreadable: frozenset[str] = frozenset()
    tags: dict[str, list[str]] = field(default_factory=dict)

    def copy(self) -> Model:
        return Model(dict(self.values), dict(self.timeouts), self.unreadable, dict(self.tags))

    def tags_of(self, key: str) -> list[str]:
        return self.tags[key] if key in self.values else []

    def invalidate_tags(self, tag: str) -> bool:
        keys = [key for key in self.values if tag in self.tags[key]]
        self.delete_many(keys)
        self.unreadable |= set(keys)
        return True

    def get(self, key: str) -> Any:
        return self.values.get(key)

    def get_many(self, keys: list[str]) -> dict[str, Any]:
        return {key: self.values[key] for key in keys if key in self.values}

    def get_with_revision(self, key: str) -> tuple[Any, Any]:
        return self.get(key), ANY if key in self.values else 0

    def has_key(self, key: str) -> bool:
        return key in self.values

    def length(self, key: str) -> Any:
        value = self.get(key)
        return None if value is None else len(value) if isinstance(value, str | bytes) else ANY

    def ttl(self, key: str) -> int | None:
        return self.timeouts[key] if key in self.values else 0

    def set(self, key: str, value: Any, timeout: int | None = HOUR, tags: Tags = None) -> bool:
        self.values[key], self.timeouts[key], self.tags[key] = value, timeout, sorted(tags or ())
        if timeout == 0:
            del self.values[key]
        return True

    def set_many(self, data: dict[str, Any], tags: Tags = None) -> list[str]:
        return [key for key, value in data.items() if not self.set(key, value, tags=tags)]

    def set_bulk(self, data: dict[str, Any]) -> int:
        return len(data) - len(self.set_many(data))

    def add(self, key: str, value: Any, tags: Tags = None) -> bool:
        return key not in self.values and self.set(key, value, tags=tags)

    def replace(self, key: str, value: Any) -> bool:
        return key in self.values and self.set(key, value)

    def get_or_set(self, key: str, value: Any, tags: Tags = None) -> Any:
        if key not in self.values or any(tag not in self.tags[key] for tag in tags or ()):
            self.set(key, value, tags=tags)
        return self.values[key]

    def touch(self, key: str, timeout: int | None = None) -> bool:
        return key in self.values and self.set(key, self.values[key], timeout, self.tags[key])

    def incr(self, key: str, delta: float, default: int | None = None) -> Any:
        if key not in self.values:
            if default is None:
                raise MissingKey
            self.set(key, default)
        if type(self.values[key]) not in (int, type(delta)) or self.tags[key]:
            raise NotANumber
        self.values[key] += delta
        return self.values[key]

    def decr(self, key: str, delta: int, default: int | None = None) -> int:
        return self.incr(key, -delta, default)

    def append(self, key: str, text: str) -> int:
        self.add(key, "")
        if type(self.values[key]) is not str or self.tags[key]:
            raise WrongType
        self.values[key] += text
        return len(self.values[key])

    def holds(self, key: str, value: Any) -> bool:
        return type(self.get(key)) is type(value) and self.get(key) == value

    def cas(self, key: str, old: Any, new: Any) -> bool:
        return self.holds(key, old) and self.set(key, new)

    def test_and_set(self, key: str, old: Any, new: Any) -> Any:
        return new if self.cas(key, old, new) else None

    def rename(self, key: str, new_key: str) -> bool:
        return key in self.values and self.set(new_key, self.values.pop(key), self.timeouts[key], self.tags[key])

    def remove(self, key: str) -> Any:
        return self.values.pop(key, None)

    def remove_bulk(self, keys: list[str]) -> Any:
        number = sum(self.remove(key) is not None for key in keys)
        return number if self.unreadable.isdisjoint(keys) else ANY

    def delete(self, key: str) -> Any:
        return self.remove_bulk([key])

    def delete_many(self, keys: list[str]) -> None:
        self.remove_bulk(keys)

    def delete_pattern(self, pattern: str) -> Any:
        return self.remove_bulk([key for key in {*self.values, *self.unreadable} if fnmatchcase(key, pattern)])

    def prune(self, prefix: str) -> Any:
        return self.delete_pattern(f"{prefix}*")

    def clear(self) -> Any:
        self.values.clear()
        return ANY  # it also counts the records that fill the store

    def keys(self, pattern: str) -> Any:
        if any(fnmatchcase(key, pattern) for key in self.unreadable):
            return ANY
        return sorted(key for key in self.values if fnmatchcase(key, pattern))

    def list_keys(self, prefix: str) -> Any:
        return self.keys(f"{prefix}*")

    def match_regex(self, pattern: str) -> Any:
        return ANY if self.unreadable else sorted(filter(re.compile(pattern).search, self.values))

    def count(self, prefix: str) -> Any:
        keys = self.list_keys(prefix)
        return ANY if keys is ANY else len(keys)

    def list_key_values(self, prefix: str) -> dict[str, Any]:
        return {key: value for key, value in self.values.items() if key.startswith(prefix)}

    dirty_get, dirty_count, get_bulk, exists, pttl = get, count, get_many, has_key, ttl
    expire = persist = touch
    incr_float = incr_double = incr
    pop = seize = remove
    match_prefix = dirty_list_keys = list_keys
    list_keyvalues = dirty_list_keyvalues = dirty_list_key_values = list_key_values


class DjangoRedisModel:
    """The direct calls of ``DjangoRedisCache`` on a model. Those that are not listed here behave as in ``KeyspaceCache``."""

    def __init__(self, model: Model) -> None:
        self.model = model

    def __getattr__(self, name: str) -> Any:
        return getattr(self.model, name)

    def set(self, key: str, value: Any, timeout: int | None = HOUR, tags: Tags = None) -> Any:
        return self.model.delete(key) if timeout == 0 else self.model.set(key, value, timeout, tags)

    def set_many(self, data: dict[str, Any], tags: Tags = None) -> None:
        self.model.set_many(data, tags)

    def delete_many(self, keys: list[str]) -> Any:
        return self.model.remove_bulk(keys)

    def touch(self, key: str, timeout: int | None = None) -> bool:
        return (timeout is not None or bool(self.model.ttl(key))) and self.model.touch(key, timeout)

    def expire(self, key: str, timeout: int | None) -> Any:
        return ANY if timeout is None else self.model.touch(key, timeout)  # None raises redis-py's DataError

    def incr(self, key: str, delta: int, default: int | None = None) -> Any:
        return self.model.incr(key, float(delta) if type(self.model.get(key)) is float else delta, default)

    def decr(self, key: str, delta: int, default: int | None = None) -> Any:
        return self.incr(key, -delta, default)

    persist = touch

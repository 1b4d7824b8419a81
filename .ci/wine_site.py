"""The ``sitecustomize`` of the Python that ``.ci/wine`` installs. It gives Python 3.14 stand-ins for two built-ins of 3.15."""

import _winapi
import builtins
import json
import sys
from collections.abc import Mapping

vars(_winapi).pop("CopyFile2", None)  # Wine 8 lacks it


class frozendict(Mapping):
    """Like the original, it is hashable and no ``dict``."""

    __module__ = "builtins"

    def __init__(self, *args, **kwargs):
        self._items = dict(*args, **kwargs)

    def __getitem__(self, key):
        return self._items[key]

    def __iter__(self):
        return iter(self._items)

    def __len__(self):
        return len(self._items)

    def __hash__(self):
        return hash(frozenset(self._items.items()))

    def __or__(self, other):
        return frozendict({**self, **other})

    def __ror__(self, other):
        return {**other, **self}

    def __reduce__(self):
        return type(self), (self._items,)

    def __repr__(self):
        return f"frozendict({self._items!r})"


class sentinel:
    """Like the original, it is copied and pickled by its name."""

    def __init__(self, name):
        self.__name__ = name
        self.__module__ = sys._getframe(1).f_globals["__name__"]

    def __reduce__(self):
        return self.__name__

    def __repr__(self):
        return self.__name__


def encode_frozendict(encoder, value, refuse=json.JSONEncoder.default):
    """The json module of 3.15 takes a frozendict for a dict."""
    return dict(value) if isinstance(value, frozendict) else refuse(encoder, value)


json.JSONEncoder.default = encode_frozendict
vars(builtins).setdefault("frozendict", frozendict)
vars(builtins).setdefault("sentinel", sentinel)

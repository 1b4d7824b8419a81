"""Loads the objects of a model whose constructor may expect keywords, or may not expect to be called at all."""

from __future__ import annotations

import copy
import functools
import inspect
import itertools
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple

from django.db.models.signals import post_init

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.signatures import signature_of
from django_keyspace.kv.django_internals import ModelHooks, send_to_own_receivers
from django_keyspace.kv.earlier_releases.code_inspection import reads_keywords
from django_keyspace.kv.records import Data, ModelState

Passing = Literal["positions", "keywords", "nothing"]
"""How a constructor gets the values of a record."""
STORED: Final = "_stored_values"
"""The attribute that has the values of a record until ``Model.__init__`` takes them."""


def is_from_db(model: Any) -> bool:
    """Return True if a model's ``from_db`` can be called like Django's. The name was free in release 0.1.0."""
    is_of_class = isinstance(inspect.getattr_static(model, "from_db"), classmethod | staticmethod)
    return is_of_class and _accepts(signature_of(model.from_db), None, None, None)


class _Attempt(NamedTuple):
    """One call of a constructor.

    Attributes:
        replaced: the values that it has put in the place of stored ones, by field.
    """

    obj: Any
    replaced: Data
    error: Exception | None


class Constructor:
    """Calls a model's ``__init__`` for loaded objects.

    It gets positional values, as from the ORM. Earlier releases passed keywords, or did not call it. If a constructor that
    reads its keywords fails or replaces stored values, it is therefore tried with keywords, too.

    Each *attempt* makes a new object, and leaves the stored values in its attribute ``STORED``. ``Model.__init__``
    removes that, so an object that still has it never got that far.

    Attributes:
        _ways: how to pass the values ("positions", "keywords"), best first. Empty if ``__init__`` cannot take them.
        _may_need_keywords: whether both ways are possible, and an override of ``__init__`` may read its keywords.
    """

    def __init__(self, model: Any, names: tuple[str, ...]) -> None:
        self._model = model
        self._init = model.__init__
        self._ways = _ways_to_call(self._init, names)
        self._may_need_keywords = len(self._ways) > 1 and any(map(reads_keywords, _overrides_of_init(model)))

    def __call__(self, stored: Data) -> Any:
        """Return an object with the given stored values, made by the way of calling ``__init__`` that works best."""
        if not (ways := self._ways):
            return self._load_without_init(stored)
        best = self._attempt(ways[0], stored)
        if len(ways) > 1:
            failed_before_model_init = best.error is not None and STORED in vars(best.obj)
            # For example, self.token = kwargs.get("token") or new_token() replaces the stored token without keywords.
            may_lack_keywords = self._may_need_keywords and (best.error or best.replaced)
            if failed_before_model_init or may_lack_keywords:
                # Try the other way as well, and keep the better result.
                attempts = {ways[0]: best, ways[1]: self._attempt(ways[1], _copy_containers(stored))}
                best = self._choose_attempt(attempts["positions"], attempts["keywords"], stored)
        if best.error is None:
            return best.obj
        if isinstance(best.error, KeyError) and STORED in vars(best.obj):  # it needs a keyword that is not a field
            return self._load_without_init(stored)
        raise best.error

    def _choose_attempt(self, by_position: _Attempt, by_keyword: _Attempt, stored: Data) -> _Attempt:
        """Choose between two attempts. If both have succeeded, the next object tries the better way first."""
        # After an error the order stays, since this object's values may be the cause.
        if by_position.error:
            return by_keyword
        if by_keyword.error:
            return by_position
        if self._needs_keywords(by_position.replaced, by_keyword.replaced, stored):
            self._ways = ("keywords", "positions")
            return by_keyword
        self._ways = ("positions", "keywords")
        return by_position

    def _needs_keywords(self, by_position: Data, by_keyword: Data, stored: Data) -> bool:
        """Return True if a constructor has replaced stored values for lack of keywords, and not because of ``args``.

        For example, ``self.token = kwargs.get("token") or new_token()`` replaces the stored token unless it gets
        keywords.

        Arguments:
            by_position, by_keyword: the values with which it has replaced stored ones in each attempt, by field.
        """
        if not by_keyword.keys() <= by_position.keys():  # keywords make it replace further fields
            return False
        if not _differences(by_position, by_keyword):  # keywords change nothing
            return False
        # If the lack of keywords is the cause, a call without any arguments replaces those values too.
        without_arguments = self._attempt("nothing", _copy_containers(stored)).replaced
        if by_keyword.keys() < by_position.keys():  # keywords spare some fields
            return by_position.keys() <= without_arguments.keys()
        return not _differences(by_position, without_arguments)

    def _attempt(self, passing: Passing, stored: Data) -> _Attempt:
        """Make a new object, and call ``__init__`` with the stored values by position, by keyword, or without them.

        An exception is returned in the result, and not raised. Replaced values are looked for only if they can matter.
        """
        obj = self._model.__new__(self._model)
        vars(obj).update({"_state": ModelState(), STORED: stored})
        args = stored.values() if passing == "positions" else ()
        kwargs = stored if passing == "keywords" else {}
        try:
            self._init(obj, *args, **kwargs)
        except Exception as error:
            reraise_interrupt(error)
            return _Attempt(obj, {}, error)
        return _Attempt(obj, _differences(stored, vars(obj)) if self._may_need_keywords else {}, None)

    def _load_without_init(self, stored: Data) -> Any:
        obj = self._model.__new__(self._model)
        vars(obj).update(stored, _state=ModelState())
        send_to_own_receivers(post_init, self._model, instance=obj)
        return obj


def _differences(old: Data, new: Data) -> Data:
    """Return the new values of the fields in ``old`` that have changed."""
    changed = {}
    for name, value in old.items():
        other = new.get(name)
        is_same = other is value or (other == value) is True  # a custom value's == need not return a bool
        if not is_same:
            changed[name] = other
    return changed


def _overrides_of_init(model: type) -> list[object]:
    """Return the constructors that run before that of ``kv.Model``."""
    bases = itertools.takewhile(lambda base: ModelHooks not in base.__bases__, model.__mro__)
    return [vars(base)["__init__"] for base in bases if "__init__" in vars(base)]


def _copy_containers(stored: Data) -> Data:
    """Return values that a constructor may change in place."""
    return {name: copy.copy(value) if type(value) in (list, dict) else value for name, value in stored.items()}


@functools.lru_cache(maxsize=1024)
def constructor_of(model: type, init: object, names: tuple[str, ...]) -> Constructor:
    """Return the caller of a model's constructor. ``init`` is part of the cache's key, since tests patch it."""
    return Constructor(model, names)


def _ways_to_call(init: Callable[..., None], names: tuple[str, ...]) -> tuple[Passing, ...]:
    """Return the ways in which an ``__init__`` can take the values of the fields ``names``, best first.

    The result is empty if it was not written for loading objects: it lacks ``*args``, or cannot take these values
    alone.
    """
    signature = signature_of(init)
    kinds = [parameter.kind for parameter in signature.parameters.values()]
    if inspect.Parameter.VAR_POSITIONAL not in kinds:
        return ()
    # _accepts() only binds the arguments, so any values will do. The first one stands for self.
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        return ("positions",) if _accepts(signature, None, *names) else ()
    if not _accepts(signature, None, **dict.fromkeys(names)):
        return ()
    if kinds.index(inspect.Parameter.VAR_POSITIONAL) > 1:  # its own arguments would get the first values
        return ("keywords",)
    return ("positions", "keywords")


def _accepts(signature: inspect.Signature, /, *args: object, **kwargs: object) -> bool:
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True

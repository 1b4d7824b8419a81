"""Answers questions about a site's code without running it. Where the code is unclear, the answer is the cautious one."""

from __future__ import annotations

import builtins
import contextlib
import dis
import gc
import inspect
import re
import sys
import types
from collections.abc import Iterable, Iterator
from itertools import pairwise
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodDescriptorType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any, Final

from django_keyspace._utils.interrupts import reraise_interrupt

_PARSING_MODULES: Final = re.compile(
    r"(_?abc|base64|binascii|builtins|_?collections|csv|dataclasses|datetime|decimal|enum|fractions|ipaddress|json|math|re"
    r"|reprlib|string|typing|unicodedata|urllib\.parse|uuid|zoneinfo|django\.core\.(exceptions|validators)|django\.db\.models"
    r"|django\.utils\.(dateparse|encoding|functional|text|timezone|translation))(\.|$)"
)
_DYNAMIC_BUILTINS: Final = frozenset({"__import__", "compile", "eval", "exec", "getattr", "globals", "vars"})
_LAZY_IMPORT: Final = getattr(types, "LazyImportType", None)  # new in Python 3.15


def only_parses(method: object, owner: object) -> bool:
    """Return True if all the code that a method of ``owner`` names is plain Python, or from a module that runs no input."""
    pending = [method]
    seen = {id(owner): owner}
    while pending:
        each = pending.pop()
        if id(each) not in seen:
            seen[id(each)] = each
            if (parts := _parts_of(each, owner)) is None:
                return False
            pending += parts
    return True


def _parts_of(each: Any, owner: object) -> Iterable[object] | None:
    """Return the objects that an object may call. Returns None if its code is not readable, and may run its input."""
    kind = type(each)  # isinstance() would evaluate a lazy object
    if kind is _LAZY_IMPORT:
        return _imported_by(each)
    if issubclass(kind, ModuleType):
        return () if each is not builtins and _is_parsing_module(each.__name__) else None
    if kind in (BuiltinFunctionType, MethodDescriptorType, WrapperDescriptorType, MemberDescriptorType):
        home = getattr(each, "__objclass__", each).__module__
        if home is None:  # a bound method
            return [each.__self__]
        if home == "builtins" and each.__name__ in _DYNAMIC_BUILTINS:  # these can reach any code
            return None
        return () if _is_parsing_module(home) else None
    if kind is FunctionType:
        return () if _is_parsing_module(each.__globals__.get("__name__", "")) else _named_by(each, owner)
    if issubclass(kind, type):
        return () if _is_parsing_module(each.__module__) else [*each.__bases__, *vars(each).values()]
    return [kind, *gc.get_referents(each)]


def _imported_by(lazy_import: Any) -> list[object] | None:
    """Carry out a lazy import, so that the answer does not depend on whether its name has been used. Returns None if it fails."""
    try:
        return [lazy_import.resolve()]
    except Exception as error:  # a module can raise anything, and the site may never use this one
        reraise_interrupt(error)
        return None


def _is_parsing_module(name: str) -> bool:
    return _PARSING_MODULES.match(name) is not None


def _named_by(function: FunctionType, owner: object) -> Iterator[object]:
    """Yield what the names in a function may stand for."""
    yield function.__defaults__, function.__kwdefaults__
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if name != "__class__":
            with contextlib.suppress(ValueError):  # an empty cell
                yield cell.cell_contents
    for each in _instructions(function.__code__):
        if each.opname == "IMPORT_NAME":
            yield sys.modules.get(each.argval) or ModuleType(each.argval)
        elif each.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            yield function.__globals__.get(each.argval, vars(builtins).get(each.argval))
        elif each.opname.startswith("LOAD_") and each.opcode in dis.hasname:  # also what super() would find
            yield [vars(holder).get(each.argval) for holder in (owner, *type(owner).__mro__)]


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def reads_keywords(function: object) -> bool:
    """Return False if a function evidently does nothing with its keyword arguments but pass them on."""
    if not isinstance(function, FunctionType) or hasattr(function, "__wrapped__"):
        return True
    code = function.__code__
    if code.co_kwonlyargcount or code.co_argcount > 1 or set(code.co_freevars) - {"__class__"}:
        return True
    name = inspect.getargs(code).varkw
    if name is None or name in code.co_cellvars:
        return name is not None
    steps = list(dis.get_instructions(code))
    return any(
        name in (each.argval if type(each.argval) is tuple else (each.argval,)) and following.opname != "DICT_MERGE"
        for each, following in pairwise(steps)
    )


def parses_json(from_db_value: object) -> bool:
    """Return True if a ``from_db_value`` evidently takes JSON text: it calls ``json.loads`` or the method that it overrides."""
    code = getattr(from_db_value, "__code__", None)
    return code is None or not {"loads", "from_db_value"}.isdisjoint(code.co_names)


def extends_check(owner: Any) -> bool:
    """Return True if ``check`` is a method that calls the inherited one. A site may use the name for something else."""
    return inspect.ismethod(owner.check) and {"super", "check"} <= set(inspect.unwrap(owner.check).__code__.co_names)

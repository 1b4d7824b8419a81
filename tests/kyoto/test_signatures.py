"""The documented names, arguments and defaults are those of kt's documentation."""

import inspect
from typing import Any

import pytest

from django_keyspace.kyoto import EmbeddedServer, EmbeddedTokyoTyrantServer, KyotoTycoon, TokyoTyrant
from tests.kyoto.signatures import CONSTRUCTORS, KYOTO, TOKYO


def arguments_of(function: Any) -> dict[str, Any]:
    parameters = list(inspect.signature(function).parameters.values())[1:]
    return {p.name: ... if p.default is p.empty else p.default for p in parameters}


def check(function: Any, documented: dict[str, Any]) -> None:
    """The documented arguments come first, in their order; what we have beyond has a default."""
    named = {name: default for name, default in documented.items() if name != "kwargs"}
    found = arguments_of(function)
    assert dict(list(found.items())[: len(named)]) == named
    assert list(found)[: len(named)] == list(named)
    beyond = {name: found[name] for name in list(found)[len(named) :]}
    starred = {p.name for p in inspect.signature(function).parameters.values() if p.kind is p.VAR_KEYWORD}
    assert ("kwargs" in documented) <= bool(starred)
    assert all(default is not ... for name, default in beyond.items() if name not in starred)


@pytest.mark.parametrize(
    ("cls", "name"),
    [(cls, name) for cls, names in ((KyotoTycoon, KYOTO), (TokyoTyrant, TOKYO)) for name in names],
    ids=lambda value: value if isinstance(value, str) else value.__name__,
)
def test_method(cls: type, name: str) -> None:
    documented = (KYOTO if cls is KyotoTycoon else TOKYO)[name]
    found = inspect.getattr_static(cls, name)
    assert inspect.getdoc(getattr(cls, name))
    if documented is None:
        assert isinstance(found, property)
    else:
        check(found, documented)


@pytest.mark.parametrize("cls", CONSTRUCTORS, ids=lambda cls: cls.__name__)
def test_constructor(cls: type) -> None:
    check(cls.__init__, CONSTRUCTORS[cls])  # type: ignore[misc]


@pytest.mark.parametrize("cls", [EmbeddedServer, EmbeddedTokyoTyrantServer])
def test_server(cls: type) -> None:
    assert arguments_of(cls.run) == {} and arguments_of(cls.stop) == {}  # type: ignore[attr-defined]
    assert isinstance(inspect.getattr_static(cls, "client"), property)
    assert isinstance(inspect.getattr_static(cls, "pid"), property)

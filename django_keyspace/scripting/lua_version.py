"""Chooses the version of Lua for a Redis client's script. The source alone decides, so a script never alternates."""

import re
from functools import lru_cache
from typing import Final

_TOKENS: Final = re.compile(
    r"""
    (?:--)? \[ (?P<level>=*) \[ .*? (?: \](?P=level)\] | \Z ) | --[^\n]*  # comments and long strings
    | (?P<string> "(?:\\.|[^"\\])*"? | '(?:\\.|[^'\\])*'? )
    | (?P<use> (?: [=~<>]= | [-+*/<>] | \band ) \s* math\.m(?:ax|in)integer\b | \):(?:un)?pack\b )
    | (?P<before> \bfunction\s+ | \btype\s*\(\s* )?
      \b (?P<name>
        \w+\.tointeger | math\.(?:type|ult|maxinteger|mininteger) | string\.(?:pack|packsize|unpack)
        | table\.(?:move|pack) | utf8\.(?:char|code|len|off)\w* | coroutine\.(?:close|isyieldable) | rawlen(?=\s*\()
      ) \b
      (?P<after> \s* (?: (?:and|or|then)\b | [=~]=\s*nil | =(?!=) ) )?
    """,
    re.VERBOSE | re.DOTALL,
)
"""``before`` and ``after`` match where a script defines the name, or tests whether it exists."""
_ESCAPES: Final = re.compile(r"\\(?:(x[0-9a-fA-F]{2}|u\{|z\s)|.)", re.DOTALL)


@lru_cache(maxsize=64)
def needs_lua54(source: str) -> bool:
    """Return whether a script relies on a name or an escape sequence that Lua 5.1 lacks. The worker detects other syntax."""
    required_names: set[str] = set()
    optional_names: set[str] = set()
    for token in _TOKENS.finditer(source):
        # Either an unmistakable use of Lua 5.4, or a string with an escape sequence that 5.1 lacks.
        if token["use"] or any(_ESCAPES.findall(token["string"] or "")):
            return True
        if token["name"]:
            (optional_names if token["before"] or token["after"] else required_names).add(token["name"])
    return bool(required_names - optional_names)

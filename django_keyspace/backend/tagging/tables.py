"""Finds the tags of the tables that an SQL statement reads and writes.

This is a scan for words, not a parser. In doubt, a statement reads and writes every table that it names.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

tracked_tags: Final[set[str]] = set()
"""The class tags of all tracked models."""
excluded_fields: Final[set[tuple[str, str]]] = set()
"""The fields that ``track()`` or ``register()`` has excluded, each by its model's class tag and its name."""

_QUOTED: Final = r'"[^"]*"|`[^`]*`'
_NAME: Final = rf"(?:{_QUOTED}|[\w$]+)"
_TARGET: Final = rf"(?:only\s+)?(?:{_NAME}\s*\.\s*)*(?P<table>(?>{_NAME}))(?<!\bonly)(?!\s*[.&])"
_LITERAL: Final = r"'[^']*'|\be'(?:[^'\\]|\\.|'')*'|(?<![\w$])(?P<dollars>\$\w*\$).*?(?P=dollars)"
_NOT_CODE: Final = re.compile(
    rf"{_QUOTED}|(?P<literal>{_LITERAL})|(?P<comment>--[^\n]*|/\*.*?\*/)|(?P<unpaired>')", re.DOTALL
)
# An unpaired quote shows that the text was misread. It becomes an unknown statement, which may write anything.
_STAND_INS: Final[Mapping[str | None, str]] = {"literal": "?", "comment": " ", "unpaired": ";?;"}
_WORD: Final = re.compile(r"(?:order|group)\s+by\b|\w+")  # tables are often named "order" and "group"
_INSERT: Final = re.compile(rf"insert\s+(?:ignore\s+|or\s+ignore\s+)?into\s*{_TARGET}")
_UPDATE: Final = re.compile(rf"update\s*(?!ignore\b|low_priority\b){_TARGET}\s*(?:(?:as\s+)?{_NAME}\s+)?set\b")
_DELETE: Final = re.compile(rf"delete\s+from\s*{_TARGET}(?!\s*,)")
_QUERY: Final = re.compile(r"[\s(]*(?:select|with|values|table|explain|declare|show|pragma|set|lock)\b")
_CHANGE: Final = re.compile(
    rf"{_QUOTED}|\bfor\s+(?:no\s+key\s+)?update\b|\b(insert|update|delete|merge|replace)\b(?!\s*\()"
)
_PARENTHESES: Final = re.compile(r"\([^()]*\)")
_ASSIGNMENT: Final = re.compile(rf"\s*({_NAME})\s*=")


@dataclass(frozen=True)
class Table:
    """What tracking knows about a table.

    Attributes:
        tags: the class tags of its models. Empty if the table is not tracked.
        excluded_columns: an UPDATE of only these columns invalidates nothing.
        cascades: the tags of the tables that the database itself may change when a row is deleted.
        dependents: the tags of all tables that refer to it, directly or not, for ``TRUNCATE ... CASCADE``.
    """

    tags: frozenset[str]
    excluded_columns: frozenset[str] = frozenset()
    cascades: frozenset[str] = frozenset()
    dependents: frozenset[str] = frozenset()


class Access(NamedTuple):
    """The tags that a statement's result depends on, and those that it invalidates."""

    reads: frozenset[str]
    writes: frozenset[str] = frozenset()


def plain_name(name: str) -> str:
    """Return the name of a table or column in lower case, without quotes and schema."""
    return name.replace("`", '"').rpartition('"."')[2].strip('"').lower()


class Scanner:
    """Scans statements for some tables, which are given by their :func:`plain_name`."""

    def __init__(self, tables: Mapping[str, Table]) -> None:
        self._tables = tables
        self._tables_by_word: dict[str, list[tuple[str, Table]]] = {}
        for name, table in tables.items():
            longest_word = max(_WORD.findall(name), key=len, default="")
            self._tables_by_word.setdefault(longest_word, []).append((name, table))

    def scan(self, sql: str) -> Access:
        """Return the tags of the tables that a statement reads, and of those that it writes. Semicolons may separate several."""
        text = sql.replace("%s", "?").lower()
        words = set(_WORD.findall(text))  # also in literals, which may hold the code of a DO block
        named_tables = self._named_tables(text, words)
        if not named_tables:
            return Access(frozenset())
        tags = _union(table.tags for table in named_tables)
        # Replace literals and comments, whose semicolons and keywords mean nothing. Most statements have neither.
        code = _NOT_CODE.sub(_stand_in, text) if re.search(r"['$]|--|/\*", text) else text
        statements = [part.strip() for part in code.split(";") if part.strip()]
        if all(map(_only_reads, statements)):
            return Access(tags)
        if len(statements) == 1:
            writes = self._single_table_write(statements[0])
            if writes is not None:
                return Access(tags - writes, writes)
        # Any other statement may write every table that it names, and those that the database changes along with them. With
        # the word CASCADE, as in TRUNCATE, those are all the tables that refer to them.
        indirect_tags = _union(table.dependents if "cascade" in words else table.cascades for table in named_tables)
        return Access(tags, tags | indirect_tags)

    def _named_tables(self, text: str, words: set[str]) -> list[Table]:
        """Return the tables whose names occur in a statement. Each table is filed under the longest word of its name."""
        tables = []
        for word in self._tables_by_word.keys() & words:
            tables += [table for name, table in self._tables_by_word[word] if name in text]
        return tables

    def _single_table_write(self, code: str) -> frozenset[str] | None:
        """Return the tags that a write to a single table invalidates, or None for any other statement."""
        match = _INSERT.match(code) or _UPDATE.match(code) or _DELETE.match(code)
        if match is None:
            return None
        table = self._tables.get(plain_name(match["table"]), Table(frozenset()))
        if match.re is _UPDATE and table.excluded_columns and _sets_only(code[match.end() :], table.excluded_columns):
            return frozenset()
        return table.tags | table.cascades if match.re is _DELETE else table.tags


def _stand_in(match: re.Match[str]) -> str:
    """Return the replacement for a match of ``_NOT_CODE``. A quoted name stays as it is."""
    return _STAND_INS.get(match.lastgroup, match[0])


def _only_reads(code: str) -> bool:
    return _QUERY.match(code) is not None and not any(_CHANGE.findall(code))


def _sets_only(assignments: str, columns: frozenset[str]) -> bool:
    """Return whether the text after an UPDATE's ``SET`` assigns only these columns."""
    replacements = 1
    while (
        replacements
    ):  # remove nested parentheses from the inside out, so that each comma that is left separates assignments
        assignments, replacements = _PARENTHESES.subn("?", assignments)
    assignments, _, _ = assignments.partition(" returning ")
    for assignment in assignments.split(","):
        match = _ASSIGNMENT.match(assignment)
        if match is None or plain_name(match[1]) not in columns:
            return False
    return True


def _union(sets: Iterable[frozenset[str]]) -> frozenset[str]:
    return frozenset[str]().union(*sets)

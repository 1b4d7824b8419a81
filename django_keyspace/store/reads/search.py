"""Finds keys by regular expression or similarity, in slices.

Each call examines a few thousand keys and returns where to continue, so transactions stay short and a node can serve
other clients in between. A slice ends after a number of keys, or after an amount of work that is counted, not timed:
key bytes times the size of the compiled expression. So the result depends only on the stored data.

Expressions are RE2's, which match in linear time; distances are Levenshtein's over characters. Both come with the extra
``search``. Keys are matched in chunks: an expression runs once over a chunk, one key per line, and Python sees only the
matches.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import dropwhile, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django_keyspace.exceptions import InvalidArgument, NotSupported
from django_keyspace.operations import KEY_BYTES_MAX
from django_keyspace.store.records import key_walk
from django_keyspace.store.records.record import deadline_of

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment


SLICE_ROWS: Final = 4000
"""A slice examines at most this many keys, plus the rest of its last chunk."""
SLICE_WORK: Final = 2 * 2**20
"""Bytes of keys, times instructions of the expression (or words of the origin), after which a slice ends."""
SLICE_VALUE_BYTES: Final = 8 * 2**20
"""A slice ends once its matching records, which are read for their deadlines, reach this size."""
_CHUNK_ROWS: Final = 500
_INSTRUCTIONS_MAX: Final = 2000
_COMPILED_BYTES_MAX: Final = 4 * 2**20
_WORD_BITS: Final = 64
_LITERAL: Final = frozenset("_-:/ ,=@#%&~!<>;'\"`")
_ESCAPABLE: Final = frozenset(".+*?()|[]{}^$\\") | _LITERAL

type Slice[T] = tuple[list[T], bytes | None]
"""The matches, and the last key examined, after which the next slice begins. None at the end."""


class Pattern(NamedTuple):
    """A compiled expression.

    Attributes:
        key: the RE2 expression for a single key.
        lines: the expression for keys joined as lines; None if that would give different matches.
        instructions: the size of the compiled expression.
        head: the literal prefix of every matching key.
    """

    key: Any
    lines: Any
    instructions: int
    head: bytes


def match_regex(
    txn: Any,
    store: Environment,
    now_ms: int,
    database: int,
    prefix: bytes,
    pattern: bytes,
    start_key: bytes,
    rows: int,
    with_reserved: bool = False,
) -> Slice[bytes]:
    """Return one slice of the keys in which a pattern is found, in byte order. Source: Kyoto Tycoon's match_regex.

    Only keys with the ``prefix`` are searched, beginning after ``start_key``. The pattern sees them without the prefix.

    Returns:
        ``(keys, last)``: at most ``rows`` whole keys, and the ``start_key`` of the next slice or None at the end.
    Raises:
        InvalidArgument: the pattern is invalid or too large.
        NotSupported: the ``search`` extra is not installed.
    """
    compiled = compile_pattern(pattern)
    keys: list[bytes] = []
    walk = _Walk(txn, store.databases[database], prefix, compiled.head, start_key, compiled.instructions)
    value_bytes = 0
    for chunk in walk.chunks(with_reserved):
        for key in _matching(compiled, chunk, prefix):
            record = walk.txn.get(key, None, walk.handle)
            if record is None or _is_expired(record, now_ms):
                continue
            keys.append(key)
            value_bytes += len(record)
            # Looking up a deadline copies the whole record, so large values end the slice early.
            if len(keys) >= rows or value_bytes >= SLICE_VALUE_BYTES:
                return keys, key
    return keys, walk.last


def match_similar(
    txn: Any,
    store: Environment,
    now_ms: int,
    database: int,
    prefix: bytes,
    origin: bytes,
    distance: int,
    start_key: bytes,
    with_reserved: bool = False,
) -> Slice[tuple[bytes, int]]:
    """Return one slice of the keys within an edit distance of ``origin``. Source: Kyoto Tycoon's match_similar.

    Only keys with the ``prefix`` are compared, beginning after ``start_key``. The prefix is left out of the comparison.

    Returns:
        ``(pairs, last)``: whole keys with their distance, in byte order, and the ``start_key`` of the next slice or
        None at the end.
    Raises:
        NotSupported: the ``search`` extra is not installed.
    """
    find_similar = _extractor()
    word = _text(origin)
    pairs: list[tuple[bytes, int]] = []
    # The work for each byte of a key grows with the number of machine words that have a bit for each byte of origin.
    walk = _Walk(txn, store.databases[database], prefix, b"", start_key, len(origin) // _WORD_BITS + 1)
    value_bytes = 0
    for chunk in walk.chunks(with_reserved):
        for index, key_distance in find_similar(word, _texts(chunk, prefix), distance):
            record = walk.txn.get(chunk[index], None, walk.handle)
            if record is None or _is_expired(record, now_ms):
                continue
            pairs.append((chunk[index], key_distance))
            value_bytes += len(record)
            # Looking up a deadline copies the whole record, so large values end the slice early.
            if value_bytes >= SLICE_VALUE_BYTES:
                return pairs, chunk[index]
    return pairs, walk.last


def _is_expired(record: bytes, now_ms: int) -> bool:
    (deadline_ms,) = deadline_of(record)
    return bool(deadline_ms) and deadline_ms <= now_ms


class _Walk:
    """The keys of a slice, in chunks.

    Attributes:
        last: the last key examined, if the slice ended before the range did.
    """

    def __init__(self, txn: Any, handle: Any, prefix: bytes, head: bytes, start_key: bytes, work_per_byte: int) -> None:
        self.txn = txn
        self.handle = handle
        self.last: bytes | None = None
        self._range_prefix = prefix + head
        self._start_key = start_key
        self._work_per_byte = work_per_byte
        # Assume that all keys have the maximum length, because a chunk cannot be cut short.
        self._chunk_rows = max(1, min(_CHUNK_ROWS, SLICE_WORK // (work_per_byte * KEY_BYTES_MAX)))

    def chunks(self, with_reserved: bool) -> Iterator[list[bytes]]:
        """Yield the keys after the start key in lists, until the range ends or the slice has done its share of work.

        :attr:`last` is valid after the last list.
        """
        cursor = self.txn.cursor(db=self.handle)
        keys = dropwhile(
            self._start_key.__eq__,
            key_walk.walk(cursor, self._range_prefix, self._start_key, True, with_reserved, values=False),
        )
        examined = work = 0
        while chunk := list(islice(keys, self._chunk_rows)):
            at_end = len(chunk) < self._chunk_rows
            # The walk does not stop at the end of the prefix by itself.
            if not chunk[-1].startswith(self._range_prefix):
                chunk = [key for key in chunk if key.startswith(self._range_prefix)]
                at_end = True
            if chunk:
                yield chunk
            examined += len(chunk)
            work += self._work_per_byte * sum(map(len, chunk))
            if at_end:
                return
            if examined >= SLICE_ROWS or work >= SLICE_WORK:
                self.last = chunk[-1]
                return


# --------------------------------------------------------------------------------------------------- text of keys


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _lines(chunk: list[bytes], prefix: bytes) -> bytes | None:
    """Return the keys of a chunk without their prefix, one per line; None if a key contains a newline."""
    text = b"\n" + b"\n".join(chunk)
    if text.count(b"\n") != len(chunk):
        return None
    return text.replace(b"\n" + prefix, b"\n")[1:]


def _texts(chunk: list[bytes], prefix: bytes) -> list[str]:
    """Return the keys of a chunk without their prefix, as a list of str."""
    lines = _lines(chunk, prefix)
    if lines is None:
        return [_text(key[len(prefix) :]) for key in chunk]
    return _text(lines).split("\n")


# --------------------------------------------------------------------------------------------------- expressions


def _matching(pattern: Pattern, chunk: list[bytes], prefix: bytes) -> Iterator[bytes]:
    """Yield the keys of a chunk that match the pattern without their prefix.

    Fast path: where that gives the same result, the keys are searched as lines of one text, in one call of RE2.
    """
    lines = _lines(chunk, prefix) if pattern.lines is not None else None
    if lines is None:
        search = pattern.key.search
        yield from (key for key in chunk if search(key[len(prefix) :]) is not None)
        return
    next_line_start = 0
    for match in pattern.lines.finditer(lines):
        start = match.start()
        if start < next_line_start:
            continue  # another match in the same line
        end = lines.find(b"\n", start)
        if end < 0:
            end = len(lines)
        # The key is the whole line around the match.
        yield prefix + lines[lines.rfind(b"\n", 0, start) + 1 : end]
        next_line_start = end + 1


@lru_cache(maxsize=128)
def compile_pattern(pattern: bytes) -> Pattern:
    """Compile an expression.

    Arguments:
        pattern: UTF-8, in RE2's syntax. It is case-sensitive, and may match anywhere in a key.
    Raises:
        InvalidArgument: the pattern is invalid, or compiles to too many instructions.
        NotSupported: the ``search`` extra is not installed.
    """
    re2 = _re2()
    for_key = _compile(re2, pattern, never_nl=False)
    for_lines = None
    if _finds_the_same_in_lines(pattern):
        # Include the rest of the line in the match, so that each line matches only once.
        for_lines = _compile(re2, b"(?m:(?:" + pattern + b").*)", never_nl=True)
    return Pattern(for_key, for_lines, for_key.programsize, _literal_prefix(pattern.decode()))


def compile_for_texts(pattern: bytes) -> Any:
    """Compile an expression with capturing groups. Raises what :func:`compile_pattern` raises."""
    return _compile(_re2(), pattern, never_nl=False, captures=True)


def _re2() -> Any:
    try:
        import re2
    except ImportError as error:
        raise _missing_package_error("A regular expression", "google-re2") from error
    return re2


def _compile(re2: Any, pattern: bytes, *, never_nl: bool, captures: bool = False) -> Any:
    """Compile an expression with RE2. Raises :class:`InvalidArgument` if it is invalid or too large.

    Arguments:
        never_nl: never match a newline, so that a match stays within one line.
        captures: whether its groups capture.
    """
    options = re2.Options()
    options.log_errors = False
    options.never_capture = not captures
    options.never_nl = never_nl
    options.max_mem = _COMPILED_BYTES_MAX
    try:
        compiled = re2.compile(pattern, options)
    except re2.error as error:
        reason = str(error)
        if error.args and isinstance(error.args[0], bytes):  # str() would show b'...'
            reason = error.args[0].decode(errors="replace")
        raise InvalidArgument(
            f"The regular expression cannot be used: {reason}. Nothing was searched. It takes RE2's syntax, which has no "
            "look-around and no backreferences, and repeats at most 1,000 times."
        ) from error
    if compiled.programsize > _INSTRUCTIONS_MAX:
        raise InvalidArgument(
            f"The regular expression compiles to {compiled.programsize:,} instructions and the limit is "
            f"{_INSTRUCTIONS_MAX:,}. Nothing was searched. Repeat less in it, or search in several steps."
        )
    return compiled


_GROUPS_THAT_MAY_DIFFER_IN_LINES: Final = re.compile(rb"\(\?(?!:|i\)|i:|P<)")
_ESCAPES_OF_THE_WHOLE_TEXT: Final = re.compile(rb"\\[AzZCQ]")


def _finds_the_same_in_lines(pattern: bytes) -> bool:
    """Return whether the pattern gives the same matches in joined lines, with ``^`` and ``$`` as line anchors."""
    return not _GROUPS_THAT_MAY_DIFFER_IN_LINES.search(pattern) and not _ESCAPES_OF_THE_WHOLE_TEXT.search(pattern)


def _literal_prefix(pattern: str) -> bytes:
    """Return the literal prefix with which every match of an anchored pattern begins, so that other keys are skipped.

    For example, ``^user:[0-9]+`` gives ``user:``. A pattern without ``^``, or with alternatives, gives an empty prefix.
    """
    if not pattern.startswith("^") or "|" in pattern:
        return b""
    head = ""
    position = 1
    while position < len(pattern):
        character = pattern[position]
        width = 1
        if character == "\\" and pattern[position + 1 : position + 2] in _ESCAPABLE:
            character = pattern[position + 1]
            width = 2
        elif not (character.isalnum() or character in _LITERAL):
            break
        position += width
        next_character = pattern[position : position + 1]
        # These quantifiers may make the character optional. With "+" it occurs at least once, but the prefix ends
        # there.
        if next_character and next_character in "*?{":
            break
        head += character
        if next_character == "+":
            break
    return head.encode()


# --------------------------------------------------------------------------------------------------- distances


def _extractor() -> Callable[[str, list[str], int], Iterable[tuple[int, int]]]:
    """Return a function that finds the words of a list near a given word, with their indexes and distances."""
    try:
        from rapidfuzz.distance import Levenshtein
        from rapidfuzz.process import extract_iter
    except ImportError as error:
        raise _missing_package_error("match_similar", "rapidfuzz") from error

    def extract(word: str, choices: list[str], distance: int) -> Iterable[tuple[int, int]]:
        matches = extract_iter(word, choices, scorer=Levenshtein.distance, score_cutoff=distance, processor=None)
        return ((index, int(score)) for _, score, index in matches)

    return extract


def _missing_package_error(operation: str, package: str) -> NotSupported:
    return NotSupported(
        f"{operation} needs the {package} package, which is not installed where the store is. Nothing was searched. Install "
        "django-keyspace[search] there."
    )

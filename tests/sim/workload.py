"""The clients' workload: operations of every kind on few keys, so that they conflict.

Keys by their first letter: ``k`` and ``p`` anything, ``c`` counters (only ever added to), ``a`` an account of appended
numbers (only ever appended to), ``t`` values with timeouts, ``e`` what may be evicted, ``n`` large values that may not,
``q`` a list whose items fill several pages, ``h`` popular cached values, ``g`` the same with timeouts, ``m`` and
``d`` cached values and counters that are written in bursts. Every value is written once.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from django_keyspace.operations import Call
from django_keyspace.operations.collections import collection_call
from django_keyspace.store.records.record import Flag, ValueType
from django_keyspace.store.records.tag_records import tag_key, tagged_value
from tests.sim.profiles import Plan

PLAIN = (b"k0", b"k1", b"k2", b"p0", b"p1")
COUNTERS = (b"c0", b"c1")
ACCOUNT = b"a0"
TIMED = (b"t0", b"t1", b"t2")
EVICTABLE = tuple(b"e%02d" % number for number in range(80))
BULKY = tuple(b"n%02d" % number for number in range(14))
POPULAR = (b"h0", b"h1", b"h2", b"hp0", b"hp1")
FADING = (b"g0", b"g1")
CACHED = (b"m0", b"m1", b"m2", b"mp0", b"mp1")
CACHED_COUNTERS = (b"d0", b"d1")
CACHED_KEYS = (*CACHED, *CACHED_COUNTERS, *POPULAR, *FADING)
"""The keys that have only evictable records, also in a store that evicts nothing."""
QUEUE = b"q0"
PREFIX = b"p"
LEVELS = ("safe", "safe", "safe", "session", "dirty")


@dataclass(frozen=True)
class Wish:
    """A client's next request.

    Attributes:
        level: ``write``, ``script`` (an increment that is done as a script does it), ``exclusive`` (a write under the
            log's hold), or that of a read.
        call: the operation.
    """

    level: str
    call: Call


class Workload:
    """Generates requests.

    Arguments:
        random: decides.
        plan: whether the store is to be filled, or clients are after what expires.
    """

    def __init__(self, random: Random, plan: Plan) -> None:
        self._random = random
        self._number = 0
        makers: list[tuple[float, Callable[[], Wish]]] = [
            (6, self._set), (1, self._presence), (3, self._incr), (1, self._script), (2, self._append), (2, self._cas),
            (1, self._remove), (1, self._delete), (1, self._rename), (1, self._set_many), (0.4, self._prune), (0.7, self._batch),
            (0.7, self._atomic), (2, self._timed), (10, self._get), (2, self._get_many), (2, self._get_timed),
            (0.4, self._refused), (0.3, self._kept_large), (1, self._get_counter), (3, self._change_queue), (1, self._get_queue),
        ]  # fmt: skip
        if plan.lease_ms:
            makers = [(1, self._set), (1, self._incr), (40, self._get_popular), (4, self._change_popular)]
        if plan.profile.answers_early:
            # Ordinary writes interrupt a burst, so they are rare. Two makers would put evictable values under their keys.
            makers = [
                (weight / 4, maker) for weight, maker in makers if maker not in (self._kept_large, self._presence)
            ]
            makers += [(30, self._change_cached), (12, self._count_cached), (14, self._get_cached)]
        if plan.timed:
            makers += [(15, self._timed), (40, self._get_timed)]
        if plan.tight:
            makers += [(10, self._large), (1, self._drop_large), (3, self._bulky), (0.3, self._drop_bulky)]
        if plan.profile.defers_freeing:
            makers += [(6, self._with_rows), (3, self._prune), (0.5, self._drop_queue)]
        if plan.profile.aims:
            makers += [(8, self._sized)]
        self._weights = [weight for weight, _ in makers]
        self._makers = [maker for _, maker in makers]

    def next(self) -> Wish:
        """What comes next."""
        return self._random.choices(self._makers, self._weights)[0]()

    def value(self, size_bytes: int = 0) -> tuple[int, int, bytes]:
        """A value that has not been written before."""
        self._number += 1
        return (int(ValueType.BYTES), 0, (b"v%d." % self._number).ljust(size_bytes, b"."))

    def _key(self) -> bytes:
        return self._random.choice(PLAIN)

    def _set(self) -> Wish:
        return Wish("write", ("set", 0, self._key(), self.value(), None, "always"))

    def _sized(self) -> Wish:
        """An entry that may need a new file of the journal, where a smaller one still fits."""
        value = self.value(self._random.choice((2_000, 9_000, 20_000, 40_000)))
        return Wish("write", ("set", 0, self._key(), value, None, "always"))

    def _presence(self) -> Wish:
        presence = self._random.choice(("absent", "present"))
        key, value, number = self._key(), self.value(), self._number
        if number % 2:
            return Wish("write", ("set", 0, key, value, None, presence))
        value = tagged_value(value, [tag_key("", "known"), tag_key("", str(number))], ())
        return Wish("write", ("set_tagged", 0, key, value, None, presence, b"", number.to_bytes(8)))

    def _incr(self) -> Wish:
        key = self._random.choice(COUNTERS)
        return Wish("write", ("incr", 0, key, self._random.choice((1, 10, 100, -1)), 0, None, 0))

    def _script(self) -> Wish:
        return Wish("script", self._incr().call)

    def _append(self) -> Wish:
        tag, flags, payload = self.value()
        return Wish("write", ("append", 0, ACCOUNT, (tag, flags, payload), None))

    def _cas(self) -> Wish:
        key, chance = self._key(), self._random.random()
        # Sometimes a value that may well be there: one of the last.
        payload = b"v%d." % max(1, self._number - self._random.randrange(6))
        condition = (
            ("absent", key) if chance < 0.2 else ("present", key) if chance < 0.3 else ("value", key, None, payload)
        )
        value = None if chance > 0.9 else self.value()
        return Wish("write", ("cas", 0, condition, value, None))

    def _remove(self) -> Wish:
        return Wish("write", ("remove", 0, self._key()))

    def _delete(self) -> Wish:
        return Wish("write", ("delete", 0, self._key()))

    def _rename(self) -> Wish:
        return Wish("write", ("rename", 0, self._key(), self._key()))

    def _set_many(self) -> Wish:
        keys = self._random.sample(PLAIN, 2)
        return Wish("write", ("set_many", 0, tuple((key, self.value()) for key in keys), None))

    def _prune(self) -> Wish:
        return Wish("write", ("prune", 0, PREFIX))

    def _batch(self) -> Wish:
        return Wish("write", ("batch", tuple(wish.call for wish in (self._set(), self._rename(), self._incr()))))

    def _atomic(self) -> Wish:
        condition = (0, ("absent" if self._random.random() < 0.5 else "present", self._key()))
        return Wish("write", ("atomic", (condition,), (self._set().call, self._set().call, self._incr().call)))

    def _refused(self) -> Wish:
        """Fails by what is stored: the same everywhere, and each time."""
        return Wish("write", ("incr", 0, self._key(), 1, None, None, 0))

    def _timed(self) -> Wish:
        timeout_ms = self._random.choice((100, 700, 3_000))
        return Wish("write", ("set", 0, self._random.choice(TIMED), self.value(), timeout_ms, "always"))

    def _large(self) -> Wish:
        tag, _, payload = self.value(self._random.choice((10_000, 30_000, 60_000)))
        return Wish(
            "write", ("set", 0, self._random.choice(EVICTABLE), (tag, int(Flag.EVICTABLE), payload), None, "always")
        )

    def _drop_large(self) -> Wish:
        return Wish("write", ("delete_many", 0, tuple(self._random.sample(EVICTABLE, 5))))

    def _bulky(self) -> Wish:
        """What may not be evicted."""
        tag, flags, payload = self.value(90_000)
        return Wish("write", ("set", 0, self._random.choice(BULKY), (tag, flags, payload), None, "always"))

    def _drop_bulky(self) -> Wish:
        return Wish("write", ("delete_many", 0, tuple(self._random.sample(BULKY, 10))))

    def _kept_large(self) -> Wish:
        """A result that the session's table has to keep by itself, and a value in pieces that the other operations meet."""
        tag, _, payload = self.value(600)
        return Wish("write", ("cas", 0, ("present", b"p1"), (tag, int(Flag.EVICTABLE), payload), None))

    def _with_rows(self) -> Wish:
        """A value that ``prune`` meets, with several pieces and a deadline entry."""
        tag, _, payload = self.value(9_000)
        key = self._random.choice([key for key in PLAIN if key.startswith(PREFIX)])
        return Wish("write", ("set", 0, key, (tag, int(Flag.EVICTABLE), payload), 3_600_000, "always"))

    def _drop_queue(self) -> Wish:
        return Wish("write", ("delete", 0, QUEUE))

    def _change_queue(self) -> Wish:
        push = ("rpush", self.value(700)[2], self.value(700)[2])
        name, *words = self._random.choice((push, push, ("lpop",), ("ltrim", b"-5", b"-1")))
        return Wish("write", collection_call(0, name, (QUEUE, *words)))

    def _get_queue(self) -> Wish:
        return Wish("safe", collection_call(0, "lrange", (QUEUE, b"0", b"-1")))

    def _get(self) -> Wish:
        return Wish(self._random.choice(LEVELS), ("get", 0, self._key()))

    def _get_counter(self) -> Wish:
        return Wish(self._random.choice(LEVELS), ("get", 0, self._random.choice((*COUNTERS, ACCOUNT))))

    def _get_many(self) -> Wish:
        return Wish(self._random.choice(LEVELS), ("get_many", 0, tuple(self._random.sample(PLAIN, 2))))

    def _get_popular(self) -> Wish:
        if self._random.random() < 0.2:
            return Wish("safe", ("get_many", 0, tuple(self._random.sample(POPULAR, 2))))
        return Wish("safe", ("get", 0, self._random.choice(POPULAR + FADING)))

    def _change_popular(self) -> Wish:
        key, other_key = self._random.sample(POPULAR, 2)
        set_one = ("set", 0, key, self._cached_value(), None, "always")
        set_other = ("set", 0, other_key, self._cached_value(), None, "always")
        timeout_ms = self._random.choice((700, 3_000, 6_000))
        set_fading = ("set", 0, self._random.choice(FADING), self._cached_value(), timeout_ms, "always")
        rarer_calls = [
            ("delete", 0, key),
            ("rename", 0, key, other_key),
            ("prune", 0, b"hp"),
            ("atomic", (), (set_one, set_other)),
            ("batch", (set_one, set_other)),
        ]
        chance = self._random.random()
        if chance < 0.1:
            return Wish("exclusive", set_one)
        if chance < 0.35:
            return Wish("write", self._random.choice(rarer_calls))
        return Wish("write", set_fading if chance < 0.55 else set_one)

    def _cached_value(self) -> tuple[int, int, bytes]:
        value_type, _, payload = self.value(self._random.choice((0, 0, 9_000)))
        return value_type, int(Flag.EVICTABLE), payload

    def _change_cached(self) -> Wish:
        random = self._random
        key, other_key = random.sample(CACHED, 2)
        value_type, _, payload = self.value(random.choice((0, 0, 0, 200)))
        value = (value_type, int(Flag.EVICTABLE), payload)
        tagged = tagged_value(value, [tag_key("", "known"), tag_key("", str(self._number))], ())
        calls = [
            ("set", 0, key, value, None, "always"),
            ("set", 0, key, value, None, "absent"),
            ("set", 0, key, value, 3_600_000, "always"),
            ("set_tagged", 0, key, tagged, None, "always", b"", self._number.to_bytes(8)),
            ("touch", 0, key, None),
            ("delete", 0, key),
            ("set_many", 0, ((key, value), (other_key, (*value[:2], payload + b"+"))), None),
            ("delete_many", 0, (key, other_key)),
        ]
        return Wish("write", random.choices(calls, (12, 2, 0.5, 1, 1, 2, 0.3, 0.2))[0])

    def _count_cached(self) -> Wish:
        return Wish("write", ("incr", 0, self._random.choice(CACHED_COUNTERS), 1, 0, None, int(Flag.EVICTABLE)))

    def _get_cached(self) -> Wish:
        random = self._random
        chance = random.random()
        if chance < 0.05:
            return Wish("safe", ("list", 0, b"mp", b"", False, True, 10, True))
        if chance < 0.1:
            return Wish("safe", ("get_many", 0, tuple(random.sample(CACHED, 2))))
        return Wish(random.choice(LEVELS), ("get", 0, random.choice(CACHED + CACHED_COUNTERS)))

    def _get_timed(self) -> Wish:
        return Wish("safe", ("get", 0, self._random.choice(TIMED)))

"""One seeded run. A read must return the model's value, or a miss after an eviction or a failed write."""

import asyncio
import contextlib
import inspect
import math
import tempfile
from collections.abc import Collection
from contextvars import Context
from dataclasses import make_dataclass
from functools import partial
from multiprocessing import get_context
from random import Random
from typing import Any, NamedTuple

import django
from django.test import override_settings

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.alias_state import forget_alias_states
from django_keyspace.backend.batch import METHODS as BLOCK_METHODS
from django_keyspace.backend.per_request import running_requests
from django_keyspace.backend.tagging import computations
from django_keyspace.client.outages import outage_of
from django_keyspace.exceptions import ConditionFailed, KeyspaceError, LocalError
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.store import forget_store, open_store
from django_keyspace.tags import depends_on
from django_keyspace.testing import RunningNode, running_node
from tests.stateful.model import HOUR, NATIVE, DjangoRedisModel, Model
from tests.support.waiting import await_condition

KEYS = ["a:1", "a:2", "a:3", "b:1", "b:2"]
TAGS = ["x", "y", "z"]
MAX_BYTES = 2**21
MAX_ENTRIES = 20
METHODS = sorted(
    {name for name, _ in inspect.getmembers(Model, inspect.isfunction) if name[0] != "_"} - {"copy", "holds"}
)
"""The methods that are called with random arguments."""
_FREQUENT = ["set", "set", "set_many", "add", "cas", "get", "get_or_set", "invalidate_tags"] * 4
_OUTDATE_NOTHING = {"incr", "decr", "incr_float", "incr_double", "get_or_set"}
ACTIONS = {
    "call": 50, "block": 25, "compute": 6, "compute_with_tags": 6, "memoize": 3, "move_version": 2,
    "write_elsewhere": 5, "fill": 1, "outage": 2, "change_secret": 1, "rename_class": 1, "change_compressor": 2,
}  # fmt: skip
"""Methods of :class:`Run`, with their weights."""


class TenantCache(KeyspaceCache):
    def make_key(self, key: Any, version: Any = None) -> str:
        return super().make_key(f"tenant|{key}", version)

    def get(self, key: Any, default: Any = None, version: Any = None) -> Any:
        return super().get(key, default, version)


class Call(NamedTuple):
    name: str
    args: list[Any]
    kwargs: dict[str, Any]

    def on(self, target: Any, prefix: str = "") -> Any:
        return getattr(target, prefix + self.name)(*self.args, **self.kwargs)

    def __repr__(self) -> str:
        return f"{self.name}({', '.join(f'{argument!r:.50}' for argument in [*self.args, *self.kwargs.items()])})"


def call_cache(backend: type[KeyspaceCache], location: str, params: dict[str, Any], call: Call) -> None:
    call.on(backend(location, params))


def outcome(function: Any, *args: Any) -> Any:
    """Return the result of a call, or the class of the error with which the cache refuses it."""
    try:
        return function(*args)
    except LocalError as error:
        return type(error)


class Run:
    """A cache with drawn options, and its model."""

    def __init__(self, seed: int, location: str, node: RunningNode | None, stack: contextlib.ExitStack) -> None:
        self.random = Random(seed)
        self.location, self.node, self.stack = location, node, stack
        self.wait = stack.enter_context(asyncio.Runner()).run
        self.model = Model()
        self.may_have_zlib = False
        self.other_process: Any = None
        choice = self.random.choice
        self.backend = choice([KeyspaceCache, TenantCache, DjangoRedisCache])
        self.params = {"KEY_PREFIX": choice(["", "site"]), "VERSION": choice([1, 7]), "TIMEOUT": HOUR}
        self.options: dict[str, Any] = {
            "serializer": choice(["pickle", "pickle", "json", "msgpack"]),
            "on_error": choice(["raise", "miss", "miss"]),
            "timeout_ms": 60_000,
            **choice([{}, {} if self.backend is DjangoRedisCache else {"MAX_ENTRIES": MAX_ENTRIES}]),
            **choice([{}, {"read_cache_bytes": 0}]),
            **({} if node else {"max_bytes": MAX_BYTES, "durability": "none"}),
        }
        self.history = [f"{self.backend.__name__} {self.params} {self.options}"]
        running_requests._start()
        stack.callback(running_requests._finish)
        self.define_class()
        stack.callback(lambda: globals().pop(self.pickled_class.__name__))
        self.change_compressor()

    # Drawing

    def value(self) -> Any:
        number = self.random.randrange(10**6)
        page = f"<li>{number}</li>" * 300
        values = [number, number + 0.5, f"text {number}", page, page, page.encode(), {"n": number}, [page]]
        if self.options["serializer"] == "pickle":
            values += [self.pickled_class(number), self.pickled_class(page)]
        return self.random.choice(values)

    def compared(self, model: Model, key: str, in_block: bool) -> Any:
        value = self.random.choice([model.get(key), model.get(key), self.value(), None])
        return None if in_block and type(value) not in NATIVE else value

    def draw(self, model: Model, names: Collection[str] = METHODS, *, in_block: bool = False) -> Call:
        choice = self.random.choice
        name, key = choice([name for name in METHODS + _FREQUENT if name in names]), choice(KEYS)
        arguments = {
            "key": key,
            "new_key": choice(KEYS),
            "keys": self.random.sample(KEYS, 2),
            "value": self.value(),
            "new": self.value(),
            "old": self.compared(model, key, in_block),
            "data": {key: self.value(), choice(KEYS): self.value()},
            "timeout": choice([HOUR, HOUR, 2 * HOUR, None, 0]),
            "delta": 0.5 if name in ("incr_float", "incr_double") else 3,
            "text": "more",
            "tag": choice(TAGS),
            "prefix": choice(["a:", "b:", key]),
            "pattern": "^.:[12]" if name == "match_regex" else choice(["a:*", "?:1"]),
        }
        parameters = ["key"] if name == "persist" else inspect.signature(getattr(model, name)).parameters
        kwargs = {"default": choice([None, 0])} if "default" in parameters else {}
        if "tags" in parameters and self.random.random() < 0.4:
            kwargs["tags"] = self.random.sample(TAGS, choice([1, 2]))
        return Call(name, [arguments[word] for word in parameters if word not in ("default", "tags")], kwargs)

    # Calling and comparing

    def send(self, call: Call) -> Any:
        is_async = self.random.random() < 0.4
        self.history.append(f"{'await ' * is_async}{call}")
        return self.wait(call.on(self.cache, "a")) if is_async else call.on(self.cache)

    def send_block(self, kind: str, calls: list[Call]) -> list[Any]:
        async def send_async() -> None:
            async with block:
                pass

        block = self.cache.batch(raise_on_error=False) if kind == "batch" else self.cache.atomic()
        is_async = self.random.random() < 0.4
        self.history.append(f"{'async ' * is_async}{kind} {calls}")
        for call in calls:
            call.on(block)
        if is_async:
            self.wait(send_async())
        else:
            with block:
                pass
        return [outcome(getattr, reply, "result") for reply in block.replies]

    def compare(self, call: Call, found: Any, expected: Any) -> None:
        if call.name in ("ttl", "pttl") and found:
            found = round(found / (1000 if call.name == "pttl" else 1) / HOUR) * HOUR
        if call.name == "length" and self.may_have_zlib:  # then it is the compressed size
            found, expected = found is None, expected is None
        assert found == expected, f"{call} returned {found!r:.200}, not {expected!r:.200}"

    def check(self, may_miss: Collection[str] = ()) -> None:
        found = self.cache.get_many(KEYS)
        self.model.unreadable |= {key for key in may_miss if key not in found and self.model.tags_of(key)}
        self.model.delete_many([key for key in may_miss if key not in found])
        for key in KEYS:
            assert self.model.holds(key, found.get(key)), (
                f"{key} is {found.get(key)!r:.80}, not {self.model.get(key)!r:.80}"
            )
        if not found:
            self.may_have_zlib = self.options["compressor"] == "zlib"
        if self.model.unreadable:
            self.model.unreadable &= set(self.cache.keys("?:?")) - set(found)

    # Actions

    def call(self) -> None:
        call = self.draw(self.model)
        model = DjangoRedisModel(self.model) if self.backend is DjangoRedisCache else self.model
        self.compare(call, outcome(self.send, call), outcome(call.on, model))

    def block(self) -> None:
        kind, after = self.random.choice(["batch", "atomic"]), self.model.copy()
        calls, expected, conditions, errors = [], [], [], []
        for _ in range(self.random.randint(1, 4)):
            calls.append(self.draw(after, BLOCK_METHODS, in_block=True))
            expected.append(outcome(calls[-1].on, after))
        if any(call.name == "clear" for call in calls) and (any(after.tags.values()) or any(self.model.tags.values())):
            return  # tags are prepared before a block and checked after it, so a clear in between causes extra misses
        if kind == "atomic":
            key = self.random.choice(KEYS)
            value = self.compared(self.model, key, in_block=True)
            equals = Call("require_absent", [key], {}) if value is None else Call("require_value", [key, value], {})
            conditions, holds = self.random.choice(
                [
                    ([], True),
                    ([equals], self.model.holds(key, value)),
                    ([Call("require_present", [key], {})], key in self.model.values),
                ]
            )
            errors = [result for result in expected if isinstance(result, type)] if holds else [ConditionFailed]
        found = outcome(self.send_block, kind, conditions + calls)
        if errors or isinstance(found, type):
            assert [found] == errors[:1], f"the block gave {found!r:.200}, not {errors[:1]}"
            return
        self.model = after
        for row in zip(calls, found, expected, strict=True):
            self.compare(*row)

    def compute(self) -> None:
        """Compute a missing or stale value in single flight, while another write may land."""
        key, value = self.random.choice(KEYS), self.value()
        write = self.random.choice(
            [
                None,
                None,
                Call("set", [key, self.value()], {}),
                Call("set_many", [{key: self.value()}], {}),
                Call("delete", [key], {}),
                Call("delete_many", [[key]], {}),
                Call("pop", [key], {}),
                Call("touch", [key, 0], {}),
                Call("prune", [key[:2]], {}),
                Call("delete_pattern", [f"?{key[1:]}"], {}),
                Call("clear", [], {}),
            ]
        )

        form = self.random.choice(["batch", "atomic", None])

        def compute() -> Any:
            self.history.append(f"  meanwhile {form} {write}")
            if write and form and write.name in BLOCK_METHODS:
                with getattr(self.cache, form)() as block:
                    write.on(block)
            elif write:
                write.on(self.cache)
            return value

        stale_s = self.random.choice([0, 2 * HOUR])
        call = Call("get_or_set", [key, compute], {"stale_timeout": stale_s} if stale_s else {"lock": 600})
        left_s = self.model.ttl(key)
        is_fresh = left_s is None or left_s > stale_s
        self.compare(call, self.send(call), self.model.get(key) if is_fresh else value)
        if not is_fresh:
            (write or Call("set", [key, value, HOUR + stale_s], {})).on(self.model)

    def compute_with_tags(self) -> None:
        """Compute a value from a tag and another cached value, while a tag may be invalidated."""
        (key, source), value, tag = self.random.sample(KEYS, 2), self.value(), self.random.choice(TAGS)
        invalidated = self.random.choice([None, None, *TAGS])
        tags = {tag, *self.model.tags_of(source)}

        def compute() -> Any:
            self.history.append(f"  from {source} and {tag}, meanwhile {invalidated} is invalidated")
            self.cache.get(source)
            if invalidated:
                self.cache.invalidate_tags(invalidated)
                Context().run(self.cache.set, "bystander", 1, tags=invalidated)  # brings the tag's record back
                self.cache.delete("bystander")
            depends_on(tag)
            return value

        self.cache.delete(key)
        computations.note_use()
        call = Call("get_or_set", [key, compute], self.random.choice([{}, {"lock": 600}]))
        self.compare(call, self.send(call), value)
        self.model.set(key, value, tags=list(tags))
        if invalidated:
            self.model.invalidate_tags(invalidated)

    def memoize(self) -> None:
        results = [self.value()]
        function = self.cache.memoize(prefix="memo", lock=self.random.choice([None, 600]))(lambda text: results[-1])
        argument = self.random.choice(["short", "long " * 50])
        assert function(argument) == results[0]
        results.append(self.value())
        assert function(argument) == results[0]
        assert function.invalidate(argument)
        assert function(argument) == results[1]
        assert function.invalidate_all() == 1

    def write_elsewhere(self) -> None:
        """Let a second process write, and begin a request, which has to see that at every level."""
        if self.node is None:
            return
        if self.other_process is None:
            self.other_process = self.stack.enter_context(get_context("spawn").Pool(1, django.setup))
        key, tag = self.random.choice(KEYS), self.random.choice(TAGS)
        call = self.random.choice(
            [
                Call("set", [key, f"elsewhere {len(self.history)}"], {"tags": self.random.choice([None, [tag]])}),
                Call("delete_many", [[key]], {}),
                Call("invalidate_tags", [tag], {}),
                Call("prune", [key[:2]], {}),
            ]
        )
        self.history.append(f"in another process {call}")
        self.other_process.apply(
            call_cache, [self.backend, self.location, self.params | {"OPTIONS": self.options}, call]
        )
        call.on(self.model)

    def move_version(self) -> None:
        key, version = self.random.choice(KEYS), self.params["VERSION"]
        has_moved = outcome(self.send, Call("incr_version", [key], {})) == version + 1
        assert has_moved == self.model.has_key(key) and self.cache.get(key) is None
        if has_moved:
            assert self.send(Call("decr_version", [key], {"version": version + 1})) == version

    def fill(self) -> None:
        """Go past the store's limit, which evicts and turns automatic compression on. Then make room again."""
        if "MAX_ENTRIES" in self.options:
            name, args, kwargs = self.random.choice(
                [
                    ("add", [1], {}),
                    ("incr", [], {"default": 0}),
                    ("incr_float", [], {"default": 0}),
                    ("append", ["x"], {}),
                    ("cas", [None, 1], {}),
                ]
            )
            calls = [Call(name, [f"fill-{number}", *args], kwargs) for number in range(MAX_ENTRIES + 5)]
            self.send_somehow(calls)
            assert self.cache.count() <= MAX_ENTRIES, f"{name} ignores MAX_ENTRIES"
        else:
            name, args, kwargs = self.random.choice(
                [("set", [], {}), ("append", [], {}), ("cas", [None], {}), ("get_or_set", [], {"lock": 600})]
            )
            self.history.append(f"  by {name}")
            for number in range(30):
                Call(name, [f"fill-{number}", *args, self.random.randbytes(MAX_BYTES // 20)], kwargs).on(self.cache)
            assert self.cache.size() < 1.15 * MAX_BYTES, f"{name} ignores max_bytes"
            self.notice_fullness()
        self.cache.prune("fill-")
        self.check(may_miss=KEYS)

    def notice_fullness(self) -> None:
        """Make the client of a node start compressing now, and keep doing so. It would otherwise ask every few seconds."""
        if self.node is not None:
            fullness = self.cache._alias_state.codec._lacks_room
            fullness.refresh()
            fullness._next_refresh_s = math.inf

    def send_somehow(self, calls: list[Call]) -> None:
        kind = self.random.choice(["batch", "atomic", None])
        if kind and all(call.name in BLOCK_METHODS for call in calls):
            self.send_block(kind, calls)
        else:
            for call in calls:
                self.send(call)

    def outage(self) -> None:
        """With ``on_error="miss"``, values that a failed write would have changed must be gone. Others that it names may be."""
        if self.node is None:
            return
        old_values = {key: self.value() for key in KEYS if key not in self.model.values}
        for target in (self.cache, self.model):
            target.set_many(old_values)
        self.node.stop()
        # Backdate the outage, so that calls do not wait for a restart.
        outage_of(parse_location(self.node.location).endpoints).begin(float("-inf"))
        named = set()
        for _ in range(4):
            call = self.draw(self.model, in_block=True)
            with contextlib.suppress(KeyspaceError):
                self.send_somehow([call])
            if call.name == "invalidate_tags":
                call.on(self.model)
            elif self.options["on_error"] == "miss":
                after = self.model.copy()
                outcome(call.on, after)
                if call.name not in _OUTDATE_NOTHING:
                    self.model.delete_many([key for key in KEYS if not after.holds(key, self.model.get(key))])
                named |= {key for key in KEYS if repr(key) in repr(call.args)}
        self.node.start()
        await_condition(self.is_answered)
        self.check(may_miss=named)

    def is_answered(self) -> bool:
        with contextlib.suppress(KeyspaceError):
            is_up = self.cache.status() and self.wait(self.cache.astatus())
            return bool(is_up) and not self.cache._alias_state.pending._has_work()
        return False

    def change_secret(self) -> None:
        self.stack.enter_context(override_settings(SECRET_KEY=self.random.randbytes(25).hex()))
        if self.options["serializer"] == "pickle":
            self.lose(dict, list, self.pickled_class)

    def rename_class(self) -> None:
        self.lose(globals().pop(self.pickled_class.__name__))
        self.define_class()

    def define_class(self) -> None:
        name = f"Menu{len(self.history)}"
        self.pickled_class = globals()[name] = make_dataclass(name, ["content"])
        self.pickled_class.__module__ = __name__

    def lose(self, *types: type) -> None:
        keys = [key for key, value in self.model.values.items() if type(value) in types]
        self.model.delete_many(keys)
        self.model.unreadable |= set(keys)

    def change_compressor(self) -> None:
        change = {
            "compressor": self.random.choice(["auto", "auto", "zlib", None]),
            "compress_level": self.random.choice([1, 6]),
        }
        self.history.append(str(change))
        self.options = self.options | change
        self.may_have_zlib |= change["compressor"] == "zlib"
        self.cache = self.backend(self.location, self.params | {"OPTIONS": self.options})
        self.stack.callback(self.cache.shutdown)


def run(seed: int, *, on_node: bool, steps: int = 300) -> None:
    """Do one run. An error gets a note with the seed and the last calls."""
    with contextlib.ExitStack() as stack:
        stack.callback(forget_alias_states)
        node = stack.enter_context(running_node(max_bytes=MAX_BYTES)) if on_node else None
        location = node.location if node else stack.enter_context(tempfile.TemporaryDirectory())
        state = Run(seed, location, node, stack)
        if node is None:
            stack.callback(partial(forget_store, open_store(location)))
        try:
            for action in state.random.choices(list(ACTIONS), list(ACTIONS.values()), k=steps):
                state.history.append(f"# {action}")
                getattr(state, action)()
                state.check()
        except Exception as error:
            command = f"python -m tests.stateful --seed {seed}{' --node' * on_node}"
            error.add_note("\n".join([command, state.history[0], *state.history[-12:]]))
            raise

"""django-debug-toolbar, Sentry and OpenTelemetry see sync and async calls."""

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from tests.support.aliases import alias_params

PAGE = Path(__file__).parents[3] / "docs" / "operate" / "monitoring.md"
SITE = """
import asyncio, json, sys, django
from django.conf import settings
from django.core.cache import cache
backend = sys.argv[2]
settings.configure(SECRET_KEY="k", CACHES={"default": {"BACKEND": backend, "LOCATION": sys.argv[1]}})
seen = []
async def view():
    await cache.aset("a", 1)
    await cache.aget_many(["a"])
    await cache.aget("a")
"""
SENTRY = """
import sentry_sdk
class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            spans = (item.payload.json or {}).get("items", []) if item.type == "span" else []
            seen.extend(span["attributes"]["sentry.op"]["value"] for span in spans if "sentry.op" in span["attributes"])
init = sentry_sdk.init
sentry_sdk.init = lambda **options: init(**options, transport=Transport, dsn="http://key@127.0.0.1/1", default_integrations=False)
%s
django.setup()
with sentry_sdk.start_span(name="view"):
    asyncio.run(view())
sentry_sdk.flush()
"""
OPENTELEMETRY = """
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
class Processor(SpanProcessor):
    def on_end(self, span):
        seen.append(span.name)
trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(Processor())
%s
django.setup()
asyncio.run(view())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "block", "backend", "expected"),
    [
        (SENTRY, 0, "django_keyspace.backend.KeyspaceCache", ["cache.put", "cache.get", "cache.get"]),
        (OPENTELEMETRY, 1, "__main__.TracedCache", ["cache.set", "cache.get_many", "cache.get"]),
    ],
    ids=["sentry", "opentelemetry"],
)
def test_the_recipes_of_the_docs(
    program: str, block: int, backend: str, expected: list[str], store_folder: Path
) -> None:
    _, section = PAGE.read_text(encoding="utf-8").split("\n## Tracing\n")
    recipe = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[block]
    source = SITE + program % recipe + "print(json.dumps(seen))"
    done = subprocess.run([sys.executable, "-c", source, store_folder, backend], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == expected


def wrap(cache: KeyspaceCache, names: list[str], seen: list[str]) -> None:
    """Replace methods on the object, as the toolbar does."""
    for name in names:
        method = getattr(cache, name)
        setattr(cache, name, lambda *args, _name=name, _method=method, **kw: seen.append(_name) or _method(*args, **kw))


@pytest.mark.parametrize("backend", [KeyspaceCache, DjangoRedisCache])
def test_async_calls_pass_through_wrapped_methods_once(location: str, backend: Any) -> None:
    cache, seen = backend(location, alias_params()), []
    names = ["set", "add", "get", "get_many", "incr", "touch", "delete"]
    wrap(cache, names, seen)

    async def view() -> list[object]:
        return [
            await cache.aset("a", 1), await cache.aadd("a", 2), await cache.aget("a"), await cache.aget_many(["a"]),
            await cache.aincr("a"), await cache.atouch("a"), await cache.adelete("a"),
        ]  # fmt: skip

    assert asyncio.run(view()) == [True, False, 1, {"a": 1}, 2, True, True]
    assert seen == names


def test_a_subclass_with_both_versions_converts_a_value_once(store_folder: Path) -> None:
    class Doubling(KeyspaceCache):
        def set(self, key: str, value: int) -> bool:
            return super().set(key, 2 * value)

        async def aset(self, key: str, value: int) -> bool:
            return await super().aset(key, 2 * value)

    cache = Doubling(str(store_folder), {})
    wrap(cache, ["set"], [])
    asyncio.run(cache.aset("k", 1))
    assert cache.get("k") == 2


@pytest.mark.parametrize("wrapped", [["set", "get"], ["set", "get", "aset", "aget"]], ids=["sync", "both"])
def test_a_wrapped_method_gets_keyword_arguments(cache: KeyspaceCache, wrapped: list[str]) -> None:
    wrap(cache, wrapped, [])

    async def view() -> object:
        await cache.aset("k", 1, version=0)
        return await cache.aget("k", version=0)

    assert asyncio.run(view()) == 1
    assert (cache.get("k"), cache.get("k", version=0)) == (None, 1)

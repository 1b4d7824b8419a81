"""Tags: no method returns a value after one of its tags was invalidated."""

import pytest

from django_keyspace.backend.tagging import computations, tag_store
from django_keyspace.exceptions import ConditionFailed, InvalidArgument, MissingKey, NotANumber
from django_keyspace.store.records.tag_records import LOG_KEY, TAGS_MAX, tag_key
from django_keyspace.tags import depends_on
from tests.contract.faces import Face

covers = pytest.mark.covers


@pytest.fixture(autouse=True)
def _as_after_the_import_of_tags() -> None:
    computations.note_use()


READS = {
    "get": lambda face: face.get("k"),
    "get_many": lambda face: face.get_many(["k", "other"]).get("k"),
    "get_with_revision": lambda face: face.get_with_revision("k")[0],
    "dirty_get": lambda face: face.dirty_get("k"),
    "list_key_values": lambda face: face.list_key_values("k").get("k"),
    "dirty_list_key_values": lambda face: face.dirty_list_key_values("k").get("k"),
    "has_key": lambda face: "text" if face.has_key("k") else None,
    "length": lambda face: {4: "text", None: None}[face.length("k")],
    "ttl": lambda face: "text" if face.ttl("k") else None,
    "add": lambda face: None if face.add("k", "new") else "text",
    "replace": lambda face: "text" if face.replace("k", "new") else None,
    "touch": lambda face: "text" if face.touch("k") else None,
    "cas": lambda face: "text" if face.cas("k", "text", "new") else None,
    "cas from missing": lambda face: None if face.cas("k", None, "new") else "text",
    "pop": lambda face: face.pop("k"),
    "rename": lambda face: face.get("l") if face.rename("k", "l") else None,
    "get_or_set": lambda face: face.get_or_set("k", None),
    "single flight": lambda face: face.get_or_set("k", None, stale_timeout=1),
    "batch": lambda face: in_block(face, "batch", "get", "k"),
    "ttl in a batch": lambda face: "text" if in_block(face, "batch", "ttl", "k") else None,
    "pop in a block": lambda face: in_block(face, "atomic", "pop", "k"),
    "cas in a block": lambda face: "text" if in_block(face, "atomic", "cas", "k", "text", "new") else None,
}


def in_block(face: Face, kind: str, name: str, *arguments: object) -> object:
    with face.block(kind) as block:
        reply = getattr(block, name)(*arguments)
    return reply.result


@covers("invalidate_tags", "tags_of")
def test_every_read_sees_a_tagged_value_until_it_is_invalidated(face: Face) -> None:
    for name, read in READS.items():
        assert face.set("k", "text", 600, tags=["a", "b"])
        assert face.get("k") == "text" and face.tags_of("k") == ["a", "b"]
        assert face.invalidate_tags("unrelated") is True
        assert read(face) == "text", name
        face.set("k", "text", 600, tags=["a", "b"])
        assert face.get("k") == face.get("k") == "text"
        face.invalidate_tags("b")
        assert face.tags_of("k") == []
        assert read(face) is None, name


def test_a_value_does_not_return_when_its_tag_is_used_again(face: Face) -> None:
    face.set_many({"a": 1, "b": {"big": "x" * 20_000}}, tags="prices")
    face.add("c", 3, tags=["other"])
    face.invalidate_tags(["prices"])
    face.set("d", 4, tags="prices")
    assert face.get_many("abcd") == {"c": 3, "d": 4}


def test_blocks_store_and_compare_tagged_values(face: Face) -> None:
    with face.block("atomic") as block:
        block.set("k", "text", tags="t")
        block.set_many({"l": 1}, tags="t")
    with face.block("atomic") as block:
        block.require_value("k", "text")
        block.require_present("l")
    face.invalidate_tags("t")
    with pytest.raises(ConditionFailed), face.block("atomic") as block:
        block.require_value("k", "text")
    assert face.get_many("kl") == {}


def test_a_tagged_value_is_no_counter(face: Face) -> None:
    face.set("k", 1, tags="t")
    with pytest.raises(NotANumber):
        face.incr("k")
    face.invalidate_tags("t")
    with pytest.raises(MissingKey):
        face.incr("k")
    assert face.incr("k", default=0) == 1


@pytest.mark.parametrize("options", [{}, {"lock": True}, {"stale_timeout": 60}], ids=str)
def test_tags_bubble_up_from_fresh_and_cached_values(face: Face, options: dict[str, object]) -> None:
    def price() -> int:
        depends_on("price")
        return 3

    def page() -> int:
        face.cache.set("bystander", 1)
        return face.cache.get_or_set("price", price, tags="product", **options)

    for key in ("fresh", "cached"):
        assert face.get_or_set(key, page, **options) == 3
        assert face.tags_of(key) == ["price", "product"]
    face.invalidate_tags("price")
    assert face.get_many(["fresh", "cached", "price", "bystander"]) == {"bystander": 1}


@pytest.mark.parametrize("options", [{}, {"lock": True}], ids=str)
@pytest.mark.parametrize("event", ["invalidate", "many invalidations", "long list", "clear", "lost log"])
def test_a_computation_that_began_before_an_invalidation_is_not_stored(
    face: Face, options: dict[str, object], event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tag_store, "_ENTRIES_KEPT", 4)
    cache = face.cache

    def compute() -> str:
        cache.invalidate_tags("t", *"abcde" * (event == "long list"))
        if event == "many invalidations":
            for name in "abcdefghij":
                cache.invalidate_tags(name)
        elif event == "clear":
            cache.clear()
        elif event == "lost log":
            cache._send_operation("delete", cache._database, LOG_KEY)
        cache.set("bystander", "new", tags="other")
        depends_on("t")
        return "old"

    assert face.get_or_set("k", compute, **options) == "old"
    assert face.get("k") is None
    assert face.get_or_set("k", "new", tags="t", **options) == "new" == face.get("k")


def test_unrelated_invalidations_do_not_prevent_storing(face: Face, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tag_store, "_ENTRIES_KEPT", 4)

    def compute(names: str) -> str:
        for name in names:
            face.cache.invalidate_tags(name)
        return "value"

    face.get_or_set("few", lambda: compute("ab"), tags="t")
    face.invalidate_tags("z")
    face.get_or_set("overflow", lambda: compute("abcdefghij"), tags="t")
    assert len(face.get_many(["few", "overflow"])) == 2


def test_an_evicted_tag_record_causes_a_miss(face: Face) -> None:
    face.set("k", 1, tags="t")
    face.cache._send_operation("delete", face.cache._database, tag_key(face.cache.key_prefix, "t"))
    assert face.get("k") is None


@pytest.mark.parametrize("options", [{}, {"lock": True}, {"stale_timeout": 60}], ids=str)
def test_a_value_without_the_declared_tags_counts_as_missing(face: Face, options: dict[str, object]) -> None:
    face.set("k", "from before tags", None)
    assert face.get_or_set("k", "one", tags="a", **options) == "one"
    assert face.get_or_set("k", "two", tags=["a", "b"], **options) == "two"
    assert face.get_or_set("k", "three", tags="b", **options) == "two"


def test_a_value_can_have_as_many_tags_as_the_limit(face: Face) -> None:
    assert face.set("k", 1, tags=map(str, range(TAGS_MAX)))
    assert (face.get("k"), len(face.tags_of("k"))) == (1, TAGS_MAX)


def test_bad_tags_are_refused(face: Face) -> None:
    for bad in (7, "", b"bytes", "x" * 701, "\ud800", [None], object(), map(str, range(TAGS_MAX + 1))):
        with pytest.raises(InvalidArgument, match="tag"):
            face.set("k", 1, tags=bad)
    assert face.keys() == []

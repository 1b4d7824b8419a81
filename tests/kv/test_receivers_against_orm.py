"""Generated receivers run as often, see the same arguments, and leave the same data with key-value models as with SQLite."""

import contextlib
import os
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import IntegrityError, connection, models
from django.db.models import F, signals

from django_keyspace import kv
from django_keyspace.kv import registry

SEEDS = range(*map(int, os.environ.get("KEYSPACE_ORM_SEEDS", "6").split("-")))
SAVES = ("pre_save", "post_save")
ACTIONS = {
    "Log.objects.update(n=F('n') + 1)": (*SAVES, "pre_delete", "post_delete"),
    "Log.objects.create(name=f'{Log.objects.count()}')": (*SAVES, "post_delete"),
    "Log.objects.update_or_create(name='log', defaults={'n': F('n') + 10})": (*SAVES, "pre_delete"),
    "Log.objects.get_or_create(name=instance.name)": SAVES,
    "Item.objects.filter(pk=instance.pk).update(touched=F('touched') + 1)": ("pre_save",),
    "instance.tags.append('seen')": SAVES,
    "sent['created'] or Log.objects.create(name='log')": ("post_save",),
    "raise kv.Conflict('of another object')": SAVES,
    "raise LookupError": (*SAVES, "pre_delete"),
    "instance.loaded = instance.name": ("post_init",),
}
"""The bodies of receivers, with the signals that each may listen to."""
STATEMENTS = [
    "Item.objects.update_or_create(name=NAME, defaults={'n': F('n') + 1, 'tags': []}, create_defaults={'n': 1})[1]",
    "Item.objects.update_or_create(name=NAME, defaults={'n': 5, 'tags': ['x']})[0].tags",
    "Item.objects.get_or_create(name=NAME)[1]",
    "Item.objects.filter(name=NAME).delete()[0]",
    "[Item(pk=o.pk).delete()[0] for o in Item.objects.filter(name=NAME)]",
    "Item(pk=999).delete()[0]",
    "[Item(pk=o.pk, n=7).save(update_fields=['n', 'tags']) for o in Item.objects.filter(name=NAME)]",
    "[getattr(item, 'loaded', None) for item in Item.objects.order_by('name')]",
    "[[o.tags, o.save(update_fields=['tags'])][0] is o.tags for o in Item.objects.filter(name=NAME)]",
]


def define(base: Any, name: str) -> Any:
    fields = {
        "name": models.CharField(max_length=9, unique=True),
        "n": models.IntegerField(default=0, db_index=True),
        "touched": models.IntegerField(default=0),
        "tags": models.JSONField(default=list),
    }
    meta = type("Meta", (), {"app_label": "received"})
    made = type(base)(f"{name}{base is kv.Model}", (base,), {"__module__": __name__, "Meta": meta, **fields})
    if base is kv.Model:
        registry.forget(made)
    return made


OURS, THEIRS = ({name: define(base, name) for name in ("Item", "Log")} for base in (kv.Model, models.Model))


@pytest.fixture
def tables(transactional_db: None, embedded_alias: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with connection.schema_editor() as editor:
        for model in THEIRS.values():
            editor.create_model(model)
    # Key-value models roll nothing back after an error, so the tables must not either.
    with monkeypatch.context() as patch:
        patch.setattr("django.db.transaction.atomic", lambda *args, **kwargs: contextlib.nullcontext())
        yield
    with connection.schema_editor() as editor:
        for model in THEIRS.values():
            editor.delete_model(model)


def run(names: dict[str, Any], source: Any, seed: int) -> list[Any]:
    chance, trace = random.Random(seed), list[Any]()
    names = names | {"F": F, "kv": kv}
    names["Log"].objects.create(name="log")

    def receiver_of(signal_name: str, action: str) -> Callable[..., None]:
        def receiver(instance: Any, **sent: Any) -> None:
            if signal_name != "post_init":
                trace.append((signal_name, instance.name, sent.get("created")))
            exec(action, names | {"instance": instance, "sent": sent})

        return receiver

    for _ in range(60):
        statement = chance.choice(STATEMENTS).replace("NAME", repr(chance.choice("abc")))
        actions = chance.sample(sorted(ACTIONS), chance.randrange(3))
        with contextlib.ExitStack() as stack:
            for action in actions:
                name = chance.choice(ACTIONS[action])
                signal, receiver = getattr(signals if name == "post_init" else source, name), receiver_of(name, action)
                signal.connect(receiver, names["Item"], weak=False)
                stack.callback(signal.disconnect, receiver, names["Item"])
            try:
                result = eval(statement, names)
            except (IntegrityError, kv.Conflict, LookupError) as error:
                result = IntegrityError if isinstance(error, IntegrityError) else type(error)
        rows = [list(names[name].objects.order_by("name").values_list("name", "n", "touched", "tags")) for name in OURS]
        trace.append((statement, actions, result, rows))
    return trace


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_generated_receivers(tables: None, seed: int) -> None:
    for ours, theirs in zip(run(OURS, kv, seed), run(THEIRS, signals, seed), strict=True):
        assert ours == theirs

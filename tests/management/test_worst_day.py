"""Takes a site with three aliases on three nodes through the manual's own commands for backups and disaster recovery."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.db import models

from django_keyspace import kv
from django_keyspace.node.process import RunningNode, peer_flags
from django_keyspace.sessions import SessionStore
from django_keyspace.store import forget_store, open_store
from django_keyspace.testing import RunningCluster, running_cluster
from tests.management.conftest import run
from tests.management.moves import forget_models as forget_models
from tests.management.moves import succeed
from tests.support.doc_pages import blocks, read
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.slow, pytest.mark.node]

BACKUPS = read("docs/operate/backups.md")
CLUSTER = read("docs/deploy/cluster.md")
BACKENDS = {"default": "KeyspaceCache", "records": "DurableCache", "sessions": "DurableCache"}
RECORDS_DATABASE = 1
"""The number that the manual's examples call N."""
PATIENT = {"timeout_ms": 30_000}
"""An election can take long on a busy machine."""


def section(page: str, heading: str) -> str:
    """The text from a heading to the next one of any level."""
    _, found, rest = page.partition(f"# {heading}\n")
    assert found, heading
    return rest.partition("\n#")[0]


class Site:
    """A site in this process, what its aliases should hold, and an operator who follows the manual."""

    def __init__(self, settings: Any, root: Path, cluster: RunningCluster) -> None:
        self.settings = settings
        self.root = root
        self.cluster = cluster
        settings.SESSION_CACHE_ALIAS = "sessions"
        self.use_nodes()
        meta = type("Meta", (), {"app_label": "moves", "using": "records"})
        fields = {"__module__": __name__, "Meta": meta, "name": models.CharField(max_length=40, unique=True)}
        self.player_model: Any = type(kv.Model)("Player", (kv.Model,), fields)
        self.prices = {"price:tea": 4, "price:jam": 3}
        self.invoices = {"invoice:1041": "paid", "invoice:1042": "open", "invoice:1043": "void"}
        self.players = {name: self.player_model.objects.create(name=name).pk for name in ("ada", "bob", "eve")}
        caches["default"].set_many(self.prices, None)
        caches["records"].set_many(self.invoices)
        self.logged_in = self._log_in("bob")
        self.logged_out = self._log_in("ada")

    def _log_in(self, user: str) -> str:
        session = SessionStore()
        session["user"] = user
        session.save()
        return session.session_key

    def use(self, *locations: object) -> None:
        self.settings.CACHES = {
            alias: {"BACKEND": f"django_keyspace.backend.{backend}", "LOCATION": str(location), "OPTIONS": PATIENT}
            for (alias, backend), location in zip(BACKENDS.items(), locations, strict=True)
        }

    def use_nodes(self) -> None:
        nodes = self.cluster.location.removesuffix("/0")
        self.use(f"{nodes}/0", f"{nodes}/1", f"{nodes}/2")

    def check(self) -> None:
        assert dict(caches["default"].list_key_values("price:")) == self.prices
        assert dict(caches["records"].list_key_values()) == self.invoices
        assert {player.name: player.pk for player in self.player_model.objects.all()} == self.players
        assert caches["sessions"].count() == 1
        assert SessionStore(self.logged_in).get("user") == "bob"
        assert SessionStore(self.logged_out).get("user") is None

    def localize(self, text: str) -> str:
        # This site restores a single backup. tests/project/test_whole_guide.py runs the same commands with an archive.
        text = re.sub('/records --until ".+?"', "/records.keyspace", text)
        text = text.replace("/var/lib/keyspace", str(self.cluster.nodes["n1"].data))
        text = text.replace("/var/lib/shop", str(self.root)).replace("/backup/shop", str(self.root))
        text = re.sub(r"\bN\b", str(RECORDS_DATABASE), text)
        return text.replace("10.0.0.1:7080", self.cluster.addresses["n1"])

    def commands(self, page: str, heading: str) -> list[list[str]]:
        """The management commands of a section, with this site's paths and addresses."""
        shell = [block.text for block in blocks(section(page, heading)) if block.language == "sh"]
        lines = self.localize("\n".join(shell)).splitlines()
        commands = [shlex.split(line[line.index(" keyspace_") :]) for line in lines]
        assert commands, heading
        return commands

    def follow(self, page: str, heading: str) -> str:
        """Run the commands of a section, and return their output."""
        return "".join(succeed(*words) for words in self.commands(page, heading))


@pytest.fixture
def site(settings: Any, tmp_path: Path) -> Iterator[Site]:
    with running_cluster(3, data=tmp_path / "nodes") as cluster:
        cluster.leader()
        yield Site(settings, tmp_path, cluster)


def test_the_manual_leads_through_every_kind_of_loss(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "is intact" in site.follow(BACKUPS, "A single backup")
    saved_invoices = dict(site.invoices)
    saved_players = dict(site.players)
    SessionStore(site.logged_out).flush()
    caches["default"].delete("price:tea")
    del site.prices["price:tea"]
    site.check()

    (lookup,) = re.findall("`(keyspace_restore FILE .*?)`", section(BACKUPS, "Look at a past state"))
    description = json.loads(succeed(*shlex.split(lookup.replace("FILE", str(site.root / "records.keyspace")))))
    assert description["aliases"] == {"default": 0, "records": RECORDS_DATABASE, "sessions": 2}

    bring_back_one_record_and_one_object(site)
    site.check()

    site.follow(BACKUPS, "Everything that was deleted")
    site.invoices = saved_invoices | site.invoices
    site.players = saved_players
    site.check()

    monkeypatch.setattr("builtins.input", lambda *prompt: "yes")
    rollback, clear = site.commands(BACKUPS, "Roll back to a backup")
    succeed(*rollback)
    site.invoices = saved_invoices
    site.check()
    succeed(*clear)
    assert caches["default"].count() == 0
    caches["default"].set_many(site.prices, None)
    site.check()

    copy_to_folders(site)
    site.check()

    site.use_nodes()
    monkeypatch.setattr("builtins.input", lambda *prompt: "n1")
    with ExitStack() as stack:
        recover_from_a_lost_majority(site, stack)
        site.check()
        count_through_a_killed_leader(site)
        site.check()


def bring_back_one_record_and_one_object(site: Site) -> None:
    caches["records"].delete_many(["invoice:1041", "invoice:1043"])
    caches["records"].set_many({"invoice:1042": "paid", "invoice:1044": "open"})
    site.player_model.objects.exclude(name="bob").delete()
    site.invoices = {"invoice:1041": "paid", "invoice:1042": "paid", "invoice:1044": "open"}
    del site.players["eve"]

    site.follow(BACKUPS, "Look at a past state")
    assert "1 record copied" in site.follow(BACKUPS, "One record")
    assert caches["records"].get("invoice:1041") == "paid"
    bring_back_an_overwritten_record(site)

    # Each command is a process of its own for an operator. Here, they have left the folder open with their options.
    close_folder(site.root / "rescue")
    _, module = (site.localize(block.text) for block in blocks(section(BACKUPS, "Look at a past state")))
    (shell,) = (block.text for block in blocks(section(BACKUPS, "One object")))
    names = {"CACHES": dict(site.settings.CACHES), "Player": site.player_model}
    exec(module.replace("from mysite.settings import *", ""), names)
    site.settings.CACHES = names["CACHES"]
    exec(shell, names)
    bring_back_an_overwritten_object(site)
    site.use_nodes()


def bring_back_an_overwritten_record(site: Site) -> None:
    caches["records"].set("invoice:1041", "spoiled")
    (deletion,) = re.findall("`(keyspace_delete .*?)`", section(BACKUPS, "One record"))
    *_, copy = site.commands(BACKUPS, "One record")
    succeed(*shlex.split(deletion), "--yes")
    assert "1 record copied" in succeed(*copy)


def bring_back_an_overwritten_object(site: Site) -> None:
    site.player_model.objects.filter(name="bob").update(name="spoiled")
    (save,) = re.findall(r"`(player\.save.*?)`", section(BACKUPS, "One object"))
    player = site.player_model.objects.using("rescue").get(name="bob")
    exec(save, {"player": player})


def copy_to_folders(site: Site) -> None:
    _, back_to_folder = site.commands(BACKUPS, "Copy")
    for database, alias in enumerate(BACKENDS):
        replacements = {"records": alias, str(site.root / "records"): str(site.root / alias), "1": str(database)}
        succeed(*(replacements.get(word, word) for word in back_to_folder))
        close_folder(site.root / alias)
    site.use(*(site.root / alias for alias in BACKENDS))


def close_folder(path: Path) -> None:
    forget_store(open_store(path))


def recover_from_a_lost_majority(site: Site, stack: ExitStack) -> None:
    cluster = site.cluster
    await_condition(lambda: "3 of 3 voters; lag 0." in run("keyspace_status", "--check").out)
    for name in ("n2", "n3"):
        cluster.nodes[name].kill()
        shutil.rmtree(cluster.nodes[name].data)
    old = cluster.nodes["n1"]
    old.close()

    said = site.follow(CLUSTER, "Recover one node")
    assert f"keyspace_members add n2 --location {old.address}" in said
    survivor = RunningNode(Path(f"{old.data}-new"), peer_flags("n1", cluster.addresses), "n1", old.address)
    cluster.nodes["n1"] = stack.enter_context(closing(survivor))
    survivor.start()

    cluster.rejoin("n2")
    cluster.rejoin("n3")
    *promotions, status = site.commands(CLUSTER, "Return to three voters")
    await_condition(lambda: "Learners do not vote: n2, n3." in run(*status).out)
    assert run(*status).code == 1
    for words in promotions:
        succeed(*words)
    await_condition(lambda: "3 of 3 voters" in run(*status).out)
    await_condition(lambda: run(*status).code == 0)


def count_through_a_killed_leader(site: Site) -> None:
    (view,) = (block.text for block in blocks(read("README.md")) if "def seats" in block.text)
    names: dict[str, Any] = {}
    exec(view, names)

    def visit() -> int:
        return json.loads(names["seats"](None).content)["visits"]

    before = [visit(), visit()]
    site.cluster.leader().kill()
    assert [*before, visit(), visit()] == [1, 2, 3, 4]

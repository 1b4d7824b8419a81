"""The pages on nodes, clusters and outages against the code: flags, columns, configurations, and what logs say."""

import argparse
import ast
import re
import shlex
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import yaml
from django.core.management import get_commands, load_command_class

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.management.__main__ import COMMANDS
from django_keyspace.management.commands.keyspace_members import ACTIONS
from django_keyspace.management.commands.keyspace_status import HEADS
from django_keyspace.node.settings.cli import add_arguments, config_from
from django_keyspace.node.settings.config import NodeConfig
from tests.support.doc_pages import ROOT, blocks, codes, read, table_rows

PACKAGE = ROOT / "django_keyspace"
ANY = "\0"
"""What stands for the parts of a text that differ."""


def templates_of(tree: ast.AST) -> Iterator[str]:
    """The texts in a program, with :data:`ANY` where something is put in."""
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else ANY for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield re.sub(r"%[sdr]", ANY, node.value)


@cache
def templates() -> list[str]:
    paths = [
        *(PACKAGE / "node").rglob("*.py"),
        *(PACKAGE / "management").rglob("*.py"),
        *(PACKAGE / "tools").rglob("*.py"),
        PACKAGE / "protocol" / "frames.py",
        PACKAGE / "protocol" / "link.py",
        PACKAGE / "protocol" / "releases.py",
    ]
    return [
        text
        for path in sorted(paths)
        for text in templates_of(ast.parse(path.read_text(encoding="utf-8")))
        if " " in text
    ]


def is_said(phrase: str) -> bool:
    """Whether some text of the package can become this one, in which each … stands for anything."""
    wanted = re.sub(r"\d+", "…", phrase).removeprefix("! ")
    pieces = [re.escape(piece.strip()) for piece in wanted.split("…") if piece.strip()]
    pattern = re.compile(".*".join(pieces).replace(r"\ ", " "), re.DOTALL)
    return any(pattern.search(template.replace(ANY, " … ")) for template in templates()) or any(
        pattern.search(re.sub(r"\s+", " ", template.replace(ANY, ""))) for template in templates()
    )


def failure_rows() -> list[list[str]]:
    return table_rows(read("docs/operate/trouble.md"), "Trouble")


def test_failure_tables_are_complete() -> None:
    rows = failure_rows()
    assert len(rows) >= 25
    for cells in rows:
        assert len(cells) == 3 and cells[0] and cells[1], cells


PHRASES = [(cells[0], phrase) for cells in failure_rows() for phrase in codes(cells[2])]
PHRASES += [
    ("A node does not start", phrase)
    for cells in table_rows(read("docs/operate/trouble.md"), "The log says")
    for phrase in codes(cells[0])
]


@pytest.mark.parametrize(("trouble", "phrase"), PHRASES, ids=[phrase for _, phrase in PHRASES])
def test_quoted_messages_exist_in_the_code(trouble: str, phrase: str) -> None:
    assert is_said(phrase), trouble


@pytest.mark.parametrize("phrase", ["Node … likes term …", "! … is too far ahead for the log", "No link to nodes …"])
def test_invented_message_is_detected(phrase: str) -> None:
    assert not is_said(phrase)


def test_columns_of_the_status() -> None:
    named = [name for cells in table_rows(read("docs/deploy/cluster.md"), "Column") for name in codes(cells[0])]
    assert sorted(named) == sorted([*HEADS])


ALL_COMMANDS = {*COMMANDS, *(name for name in get_commands() if name.startswith("keyspace_"))}


def test_commands() -> None:
    named = [name for cells in table_rows(read("docs/reference/commands.md"), "Purpose") for name in codes(cells[1])]
    assert sorted(named) == sorted(ALL_COMMANDS)
    assert set(re.findall(r"keyspace_members ([a-z]+)", read("docs/deploy/cluster.md"))) | {"list", "promote"} == set(
        ACTIONS
    )


def flags_of(name: str) -> set[str]:
    parser = load_command_class("django_keyspace", name).create_parser("manage.py", name)
    found = set(parser._option_string_actions)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for inner in action.choices.values():
                found |= set(inner._option_string_actions)
    return found


WITH_FOREIGN_FLAGS = {"etcd", "one-host", "upgrading"}
"""Pages that also name flags of etcd, web servers and test runners."""


def test_flags() -> None:
    known = set().union(*map(flags_of, ALL_COMMANDS), {"--deploy", "--format"})
    folders = [ROOT / "docs" / "deploy", ROOT / "docs" / "operate"]
    pages = [page for folder in folders for page in folder.glob("*.md") if page.stem not in WITH_FOREIGN_FLAGS]
    pages += [ROOT / "docs" / "howto" / "redis-clients.md", ROOT / "docs" / "howto" / "leave.md"]
    pages += [ROOT / "docs" / "howto" / "switch.md", ROOT / "docs" / "start" / "models.md"]
    pages += [ROOT / "docs" / "howto" / "change-models.md", ROOT / "docs" / "reference" / "backup-rules.md"]
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    other_programs = r"(?:scripts/\w+|benchmarks/\w+\.py|kubectl|useradd|chown|systemctl|gunicorn) [^`\n]*"
    text = re.sub(other_programs, "", text)
    named = set(re.findall(r"(?<![\w-])(--[a-z][a-z-]+)", text))
    assert len(named) > 12 and named - known == set()


@pytest.fixture
def secret(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    return {"KEYSPACE_SECRET": "a secret for the test of a page"}


def node_of(words: list[str], environment: dict[str, str]) -> NodeConfig:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return config_from(vars(parser.parse_args(words)), environment=environment)


def test_the_configurations_of_a_host(secret: dict[str, str], tmp_path: Path) -> None:
    founder, tls, joiner = (block.text for block in blocks(read("docs/deploy/cluster.md")) if block.language == "toml")
    assert "secret_file" in tomllib.loads(founder)
    file, key = tmp_path / "node.toml", tmp_path / "key.pem"
    key.touch(mode=0o600)
    founder = re.sub(r"^secret_file.*$", "", founder, flags=re.MULTILINE)
    for text in (founder, founder + "\n" + tls.replace("/etc/keyspace/node-key.pem", str(key))):
        file.write_text(text)
        config = node_of(["--config", str(file)], secret)
        assert (config.node_id, config.address, config.http) == ("n1", "10.0.0.1:7080", ("127.0.0.1", 7081))
        assert config.peers == (("n2", "10.0.0.2:7080"), ("n3", "10.0.0.3:7080"))
    file.write_text(re.sub(r"^peer = .*$", joiner, founder, flags=re.MULTILINE))
    config = node_of(["--config", str(file)], secret)
    assert (config.join, config.peers) == (("10.0.0.1:7080", "10.0.0.2:7080"), ())


def test_the_configuration_of_a_single_node(secret: dict[str, str], tmp_path: Path) -> None:
    (settings,) = (block.text for block in blocks(read("docs/deploy/node.md")) if block.language == "toml")
    file = tmp_path / "node.toml"
    file.write_text(settings)
    config = node_of(["--config", str(file)], secret)
    assert f"CACHE_LOCATION=keyspace://{config.address}\n" in read("docs/deploy/node.md")


def test_the_flag_for_etcds_quota(secret: dict[str, str]) -> None:
    words = ["--id=n1", "--data=n1", "--log=etcd://127.0.0.1:1/shop", "--etcd-quota-bytes"]
    assert node_of([*words, "4G"], secret).etcd.quota_bytes == 4 << 30
    with pytest.raises(ConfigurationError, match="must be positive"):
        node_of([*words, "0"], secret)


def command_lines(text: str) -> list[list[str]]:
    """The flags of each command that starts a node."""
    return [shlex.split(flags) for flags in re.findall(r"python -m django_keyspace\.node (--id .+)", text)]


def test_documented_node_commands_are_valid(secret: dict[str, str]) -> None:
    configs = [node_of(words, secret) for words in command_lines(read("docs/deploy/cluster.md"))]
    (compose,) = (
        yaml.safe_load(block.text) for block in blocks(read("docs/deploy/cluster.md")) if "services:" in block.text
    )
    for service in compose["services"].values():
        configs.append(config := node_of(shlex.split(f"{service['entrypoint']} {service['command']}")[3:], secret))
        assert f":{config.http[1]}/readyz" in service["healthcheck"]["test"][-1]
    assert len(configs) >= 4
    members = {config.node_id: config.address for config in configs if config.peers}
    assert members == {"n1": "n1:7080", "n2": "n2:7080", "n3": "n3:7080"}
    for config in configs:
        if config.peers:  # each knows all the others, at the address that they say
            assert dict(config.peers) | {config.node_id: config.address} == members
        else:
            assert config.join

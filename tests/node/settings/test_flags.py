"""Every flag of a node reaches its configuration."""

import argparse
from pathlib import Path

import pytest

from django_keyspace.node.settings.cli import FLAGS, Flag, add_arguments, config_from
from django_keyspace.node.settings.config import NodeConfig

SAMPLES = {
    **dict.fromkeys(("NAME", "DIR", "FILE", "PATH", "GROUP"), ("first", "second")),
    **dict.fromkeys(("HOST:PORT", "HOST:PORT,..."), ("127.0.0.1:1", "127.0.0.1:2")),
    **dict.fromkeys(("N", "BYTES"), ("1", "2")),
    "FRACTION": ("0.1", "0.2"),
    "NAME=HOST:PORT": ("n2=127.0.0.1:1", "n2=127.0.0.1:2"),
    "ADDRESS": ("etcd://127.0.0.1:1/first", "etcd://127.0.0.1:1/second"),
}
"""Two values for each placeholder."""


@pytest.mark.parametrize("row", FLAGS, ids=lambda row: row.word)
def test_a_flag_changes_the_configuration(row: Flag, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeConfig, "__post_init__", lambda config: None)  # many flags are valid only with others
    monkeypatch.chdir(tmp_path)
    for name in SAMPLES["FILE"]:
        Path(name).touch(0o600)
        Path(name).write_text(f"the-{name}-secret-of-this-test")
    values = row.choices or SAMPLES.get(row.metavar)
    assert values, f"Add two values for the placeholder {row.metavar} to SAMPLES."
    add_arguments(parser := argparse.ArgumentParser())
    one, other, *_ = (
        config_from(vars(parser.parse_args(["--id", "n1", "--data", "data", row.flag, value])), environment={})
        for value in values
    )
    assert one != other, "Pass the flag's value to NodeConfig in config_from."

"""Follows docs/start/guide.md as its reader would: writes its files, and runs its commands and its services."""

import os
import re
import secrets
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from tests.support.doc_pages import blocks, read
from tests.support.waiting import await_condition

PAGE = read("docs/start/guide.md")
SECTIONS = dict(section.split("\n", 1) for section in PAGE.split("\n## ")[1:])
(NODE_UNIT,) = (block.text for block in blocks(read("docs/deploy/node.md")) if "[Service]" in block.text)
FILE_NAME = re.compile(r"(?:#!.*\n)?\{?# (\S+/\S+)( \(replace the file\))?")
NEEDS_ROOT_OR_NETWORK = ("python -m pip ", "useradd ", "chown ")
RUNS_UNTIL_STOPPED = ("python manage.py runserver", "python manage.py keyspace_worker")


def unused_ports() -> Iterator[int]:
    """Yield ports below those that the system gives to clients, which could take one while its server restarts."""
    for port in range(10_000 + secrets.randbelow(5_000), 16_000):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port


def assignments(text: str) -> dict[str, str]:
    """Return the ``NAME=value`` lines of a unit or an environment file."""
    return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))


class Reader:
    """One machine stands for all hosts. Their paths are below ``root``, and their addresses are local ports."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.project = root / "srv/shop/current"
        self.project.mkdir(parents=True)
        self.site_port, *self.node_ports = islice(unused_ports(), 4)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.ship_command: list[str] = []
        self.unread = list(SECTIONS)
        self.environment = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        # The page's commands find this Python under each of the names that they use.
        programs = self.project / ".venv/bin"
        programs.mkdir(parents=True)
        for name, arguments in {"python": "", "gunicorn": "-m gunicorn"}.items():
            (programs / name).write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {arguments} "$@"\n')
            (programs / name).chmod(0o755)
        self.environment["PATH"] = f"{programs}:{root}/usr/local/bin:{self.environment['PATH']}"
        self.environment["HOME"] = str(root)

    def follow(self, heading: str) -> str:
        """Carry out the next section, which must have this heading. Return what its commands have printed."""
        assert heading == self.unread.pop(0)
        return "".join(self.carry_out(block.text) for block in blocks(SECTIONS[heading]))

    def carry_out(self, block: str) -> str:
        if named := FILE_NAME.match(block):
            path = self.project / self.localize(named[1])
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("w" if named[2] else "a") as file:
                file.write(self.localize(block) + "\n")
            return ""
        return "".join(self.type(line) for line in block.splitlines())

    def localize(self, text: str) -> str:
        text = text.replace("backup.example.org:/", f"{self.root}/second-host/")
        text = re.sub(r"(?<![\w/])(?=/(etc|srv|var/lib|backup|usr/local)/)", str(self.root), text)
        text = re.sub(r"10\.0\.0\.(\d):7080", lambda host: f"127.0.0.1:{self.node_ports[int(host[1]) - 1]}", text)
        text = text.replace("127.0.0.1:8000", f"127.0.0.1:{self.site_port}")
        text = text.replace("runserver", f"runserver --noreload {self.site_port}")
        return text.replace("YOUR_SECRET", secrets.token_hex(32)).replace("shop.example.org", "127.0.0.1")

    def type(self, line: str) -> str:
        """Run a line of the page, and return what it has printed. It must succeed."""
        if line.startswith(NEEDS_ROOT_OR_NETWORK):
            return ""
        if line.startswith(RUNS_UNTIL_STOPPED):
            self.start(line.split()[2], self.localize(line))
            return ""
        if line.startswith("systemctl "):
            _, action, *units = line.replace("enable --now", "start").split()
            for unit in units:
                {"start": self.start_unit, "stop": self.stop}[action](unit)
            return ""
        command = self.localize(line).removeprefix("sudo -u shop ").replace(" -o shop", "")
        if "--archive" in command:
            # A reader takes longer to type this than the backup takes to start.
            await_condition(lambda: any(self.root.glob("backup/shop/records/*.base")), 120)
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=self.project,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def start_unit(self, unit: str) -> None:
        if unit == "keyspace":
            self.start_nodes()
            return
        entries = assignments((self.root / f"etc/systemd/system/{unit}.service").read_text())
        if unit == "shop-ship":
            # systemd repeats this short command. Here, the test does so by calling ship().
            assert entries["Restart"] == "always"
            self.ship_command = shlex.split(entries["ExecStart"])
            return
        assert entries["WorkingDirectory"] == str(self.project)
        self.start(unit, entries["ExecStart"], **assignments(Path(entries["EnvironmentFile"]).read_text()))

    def ship(self) -> None:
        (self.root / "second-host/backup/shop").mkdir(parents=True, exist_ok=True)
        subprocess.run(self.ship_command, check=True)

    def start_nodes(self) -> None:
        """Start the unit that the guide links to once for each host, with that host's copy of the settings."""
        entries = assignments(self.localize(NODE_UNIT))
        variables = assignments(Path(entries["EnvironmentFile"]).read_text())
        command, first_file = entries["ExecStart"].rsplit(maxsplit=1)
        for number, port in enumerate(self.node_ports, 1):
            settings = Path(first_file).read_text().replace('id = "n1"', f'id = "n{number}"')
            settings = re.sub(r'listen = ".+"', f'listen = "127.0.0.1:{port}"', settings)
            settings = re.sub(r'data = "[^"]+', rf"\g<0>-{number}", settings)
            file = self.root / f"n{number}.toml"
            file.write_text(settings)
            self.start(f"n{number}", f"{command} {file}", **variables)

    def start(self, name: str, command: str, **variables: str) -> None:
        assert name not in self.processes
        with (self.root / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(
                shlex.split(command),
                cwd=self.project,
                env=self.environment | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self, name: str) -> None:
        if name not in self.processes:
            return
        self.processes[name].terminate()
        self.processes[name].wait(timeout=120)
        del self.processes[name]

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def close(self) -> None:
        """End all processes, and print their logs, which pytest shows if the test has failed."""
        for name in list(self.processes):
            self.kill(name)
        for log in self.root.glob("*.log"):
            print(f"--- {log.name}\n{log.read_text()[-4000:]}")

"""An etcd for the nodes of a run. Each link between a node and an etcd member can be cut."""

import json
from pathlib import Path
from typing import Any

from django_keyspace.node.process import free_ports
from tests.node.etcd.servers import RealEtcd

from .wires import Wires

MEMBERS = 3
QUOTA_BYTES = 32 * 2**20
_FILLER = "filler/"
_FILLER_BYTES = 1_000_000


class EtcdLog:
    """A log, and the members of etcd that keep it.

    Arguments:
        folder: for their data.
        wires: between them and the nodes; None for nothing.

    Attributes:
        servers: the members' processes.
        login: the flags with which a node logs in.
        name: of the log.
        names: of the members, for who cuts them off.
    """

    def __init__(self, folder: Path, wires: Wires | None) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._wires = wires
        self._addresses: dict[str, str] = {}
        self.servers = RealEtcd(folder, MEMBERS, flags=("--quota-backend-bytes", str(QUOTA_BYTES)))
        try:
            self.login = [f"--{name.replace('_', '-')}={value}" for name, value in self.servers.enable_auth().items()]
        except BaseException:
            self.close()
            raise
        self.name = "test"
        self.names = [f"etcd{number}" for number in range(MEMBERS)]

    def address_for(self, node: str) -> str:
        """What a node is told as its log."""
        if node not in self._addresses:
            ports = self.servers.ports
            if self._wires is not None:
                ports = free_ports(MEMBERS)
                for name, port, target in zip(self.names, ports, self.servers.ports, strict=True):
                    self._wires.add(name, f"127.0.0.1:{port}", f"127.0.0.1:{target}", source=node)
            self._addresses[node] = f"etcd://{','.join(f'127.0.0.1:{port}' for port in ports)}"
        return f"{self._addresses[node]}/{self.name}"

    def revoke_leadership(self) -> None:
        """End the lease of the node that leads. If nobody leads just now, nothing happens."""
        for lead in self._get(f"keyspace/{self.name}/now/lead").get("kvs", ()):
            try:
                self.servers.control("lease", "revoke", f"{lead['lease']:x}")
            except RuntimeError as error:
                if "lease not found" not in str(error):
                    raise

    def compact(self) -> None:
        """Compact etcd's history up to the current revision."""
        self.servers.control("compact", "--physical", str(self._get("none")["header"]["revision"]))

    def fill(self) -> None:
        """Use up its quota."""
        for number in range(2 * QUOTA_BYTES // _FILLER_BYTES):
            try:
                self.servers.control("put", f"{_FILLER}{number}", given="x" * _FILLER_BYTES)
            except RuntimeError as error:
                if "database space exceeded" not in str(error):
                    raise
                return
        raise RuntimeError("The quota of etcd is never used up.")

    def make_room(self) -> None:
        """Free the quota, as etcd's operator would."""
        self.servers.control("del", "--prefix", _FILLER)
        self.compact()
        self.servers.control("defrag", "--cluster")
        self.servers.control("alarm", "disarm")

    def _get(self, key: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.servers.control("get", key, "--write-out=json"))
        return found

    def close(self) -> None:
        """End its members."""
        self.servers.stop()

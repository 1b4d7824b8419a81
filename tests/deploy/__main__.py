"""``python -m tests.deploy``: reports what visitors notice while a node restarts."""

import argparse
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from django_keyspace.client.remote import remote_engine
from django_keyspace.client.retry_limits import TIMEOUT_MS_DEFAULT
from django_keyspace.protocol.security import make_security
from django_keyspace.store.records.record import Flag, ValueType
from django_keyspace.testing import running_node
from tests.deploy.run import SERVERS, restart_under_traffic
from tests.support.certificates import Certificates


def fill(location: str, size_mib: int, ca: str) -> None:
    """Write evictable records of 1 KiB."""
    security = make_security(uses_tls=bool(ca), tls={"ca": ca} if ca else None)
    engine = remote_engine(location, timeout_ms=120_000, security=security)
    value = (int(ValueType.BYTES), int(Flag.EVICTABLE), os.urandom(1024))
    for mib in range(size_mib):
        engine.execute("set_many", 2, [(b"page:%06d:%04d" % (mib, number), value) for number in range(1024)], None)
    print("The store uses {used_bytes:,} of {max_bytes:,} bytes.".format(**engine.execute("status")))
    engine.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", choices=SERVERS, default="gunicorn")
    parser.add_argument("--restarts", type=int, default=20)
    parser.add_argument("--fill-mib", type=int, default=0, help="what to write first; 1100 fills the store")
    parser.add_argument("--durability", default="commit")
    parser.add_argument("--kill", action="store_true", help="kill the node instead of stopping it")
    parser.add_argument("--tls", action="store_true")
    options = parser.parse_args()
    with TemporaryDirectory() as folder:
        certificates = Certificates(Path(folder))
        flags, ca = (certificates.node_options(), certificates.ca) if options.tls else ({}, "")
        with running_node(durability=options.durability, **flags) as node:
            fill(node.location, options.fill_mib, ca)
            report = restart_under_traffic(node, options.server, options.restarts, TIMEOUT_MS_DEFAULT, options.kill, ca)
    print(report)
    return bool(report.problems)


if __name__ == "__main__":
    sys.exit(main())

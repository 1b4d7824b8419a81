"""A client process that counts all the time: ``python -P writer.py LOCATION SECRET KEY``, of whichever release is on its path.

It prints ``ready``, works until its standard input ends, and prints the result as JSON. It imports only the package.
"""

import inspect
import json
import sys
import threading
import time

from django_keyspace import __version__
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.protocol.frames import PROTOCOL_VERSION
from django_keyspace.protocol.security import make_security

TIMEOUT_MS = 60_000
PAUSE_S = 0.005
EVICTABLE = 4


def main() -> int:
    location, secret, key = sys.argv[1:]
    security = make_security(uses_tls=False, secret=secret)
    options = {"timeout_ms": TIMEOUT_MS, "leader_timeout_ms": TIMEOUT_MS, "security": security}
    # It counts as a cache does, if its release knows early answers.
    if "wants_early_answers" in inspect.signature(RemoteEngine).parameters:
        options["wants_early_answers"] = True
    engine = RemoteEngine(parse_location(location).endpoints, **options)
    stop, counted, errors = threading.Event(), 0, []
    end = threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True)
    end.start()
    print("ready", flush=True)
    while not stop.is_set():
        try:
            counted += 1
            answer = engine.execute("incr", 0, key.encode(), 1, 0, None, EVICTABLE)
            if answer != counted:
                errors.append(f"count {counted} was answered {answer}")
            engine.execute("at", "dirty", 0, None, ("get", 0, key.encode()))
        except KeyspaceError as error:
            errors.append(f"{type(error).__name__}: {error}")
        time.sleep(PAUSE_S)
    engine.close()
    print(json.dumps({"counted": counted, "errors": errors, "release": __version__, "protocol": PROTOCOL_VERSION}))
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Measure how the cost of queue calls and scripts grows with the data, on an embedded store.

    python benchmarks/queues.py [ITEMS]

Each case runs on ITEMS items (500) and on four times as many. A growth near 1 is constant, near 4 linear, near 16 quadratic.
The time is this process's processor time, which leaves out the Lua worker.
"""

import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import process_time

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django_keyspace.kyoto import KyotoTycoon, Queue
from django_keyspace.scripting import ScriptRunner, script_call
from django_keyspace.store import open_store

DRAIN = "function f() while queue_pop({queue = 'q'})['0'] do end end"
TRANSACTIONS = """
local db = __kyototycoon__.db
function f() for n = 1, db:count() do db:begin_transaction() db:set(n, n) db:end_transaction(true) end end
"""


def main(items: int) -> None:
    """Print the best of three runs for each case and size."""
    with tempfile.TemporaryDirectory() as folder:
        client = KyotoTycoon(folder)
        queue, runner = Queue(client, "q"), ScriptRunner(open_store(folder))

        def script(source: str) -> Callable[[], object]:
            return lambda: runner.run(script_call(0, "f", sources=[("f.lua", source)], time_ms=60_000))

        def time_ms(case: Callable[[], object], size: int) -> float:
            client.clear()
            queue.extend(["job"] * size)
            began_s = process_time()
            case()
            return (process_time() - began_s) * 1000

        cases = {
            "Queue.remove, first match": lambda: queue.remove("job", 1),
            "Queue.remove, all": lambda: queue.remove("job"),
            "Queue.count": queue.count,
            "queue_remove, first match": lambda: client.lua.queue_remove(queue="q", data="job", n=1),
            "queue_rpop of 100": lambda: client.lua.queue_rpop(queue="q", n=100),
            "queue_size": lambda: client.lua.queue_size(queue="q"),
            "script that pops all items": script(DRAIN),
            "a transaction for each item": script(TRANSACTIONS),
        }
        for name, case in cases.items():
            small, large = (min(time_ms(case, size) for _ in range(3)) for size in (items, 4 * items))
            print(f"{name:30}{small:9.2f} ms{large:9.2f} ms   growth {large / small:.1f}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 500)

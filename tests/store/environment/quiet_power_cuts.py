"""Simulated power cuts of a quiet durable store: ``python -m tests.store.environment.quiet_power_cuts``.

One process makes durable writes, and pauses for seconds or for over ten minutes, which are ticks of its upkeep. The power is
cut around every commit and sync, and at the end of each pause. ``power_cuts.py`` has the disk.
"""

import json
import logging
import random
import shutil
import tempfile
from collections import Counter
from pathlib import Path

from django_keyspace.store.files.folder import STATE_FILE
from tests.store.environment.power_cuts import Disk, boots, instrument, listeners, make_store, records
from tests.store.files.helpers import next_id
from tests.store.helpers import put

PAUSES_S = [0, 7, 60, 590, 610, 7, 610, 0, 7]


class QuietSite:
    """A store, and the writes that have returned."""

    def __init__(self, path: Path) -> None:
        self.counts: Counter[str] = Counter()
        self._path = path
        self._choose = random.Random(0)
        self._returned: dict[bytes, bytes] = {}
        self._last_id = 0
        self._store = make_store(path / "live", "first boot")
        self._store._opened()
        self._disk = Disk(path / "live")

    def run(self) -> None:
        listeners.append(self._on_event)
        for number, pause_s in enumerate(PAUSES_S):
            key = b"k%d" % number
            value = self._choose.randbytes(self._choose.choice([20, 900, 9000]))
            self._last_id = next_id(self._store)
            put(self._store, key, value, kept=True)
            self._store.protect_commits()
            self._returned[key] = value
            for _ in range(pause_s):
                self._store._maintenance.tick()
            for _ in range(3):
                is_clean = self._cut_power()
                self.counts[f"after {pause_s} s, {'clean' if is_clean else 'covered'}"] += 1

    def _on_event(self, event: str, detail: object) -> None:
        self._disk.note(None, event, detail)
        self._cut_power()
        self.counts["at a commit or a sync"] += 1

    def _cut_power(self) -> bool:
        """Check what a power cut would leave now. Returns whether that is marked clean."""
        path = self._path / "cut"
        path.mkdir()
        files = self._disk.cut(self._choose)
        for name, content in files.items():
            (path / name).write_bytes(content)
        listeners.append(lambda *event: None)
        store = make_store(path, f"boot {next(boots)}")
        assert records(store).items() >= self._returned.items(), "a write that had returned is lost"
        assert next_id(store) > self._last_id, "an id is used again"
        store._close()
        listeners.pop()
        shutil.rmtree(path)
        return json.loads(files[STATE_FILE])["clean"] is True


def main() -> None:
    logging.disable(logging.WARNING)
    instrument()
    listeners.append(lambda *event: None)
    with tempfile.TemporaryDirectory() as path:
        site = QuietSite(Path(path))
        site.run()
    print(json.dumps(site.counts))


if __name__ == "__main__":
    main()

"""Answers health probes while a node starts.

A separate thread answers them, because the node's event loop blocks while files are opened. Once the node serves, its
loop takes over the listening socket.
"""

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable
from typing import Any, Final

from django_keyspace import __version__
from django_keyspace.node.server.monitoring.http import HttpServer, Pages, http_socket
from django_keyspace.node.server.monitoring.metrics import gauges_text
from django_keyspace.node.settings.config import NodeConfig

STARTING: Final = "The node is starting."
DRAIN_S: Final = 0.5


class StartingPages:
    """Serves the pages for operators from construction until :meth:`stop`.

    Arguments:
        config: the address, and the token.
    Raises:
        ConfigurationError: the address cannot be listened on.

    Attributes:
        socket: the listening socket; another server may take it over.
        reason: returns why the node is not ready, or an empty string.
    """

    def __init__(self, config: NodeConfig) -> None:
        self.socket = http_socket(config)
        self.reason: Callable[[], str] = lambda: ""
        self._config = config
        self._loop = asyncio.SelectorEventLoop()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="keyspace-probes", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and leave the socket listening."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join()

    def close(self) -> None:
        """End the thread and close the socket."""
        self.stop()
        self.socket.close()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        """Serve the pages until :meth:`stop` is called, and then give open requests a moment to finish."""
        server = HttpServer(self._config, Pages(self._not_ready, self._metrics, self._status))
        # This server closes its socket at the end, but the original must go on listening.
        listening = self.socket.dup()
        await server.listen(listening)
        await self._stopping.wait()
        # Only stop accepting for now: a closed server abandons the connections that it has just accepted.
        self._loop.remove_reader(listening)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                while requests := asyncio.all_tasks() - {asyncio.current_task()}:
                    await asyncio.wait(requests)
        await server.stop()

    def _not_ready(self) -> str:
        return self.reason() or STARTING

    def _metrics(self) -> str:
        return gauges_text({"ready": 0})

    def _status(self) -> dict[str, Any]:
        return {
            "node": self._config.node_id,
            "release": __version__,
            "process": os.getpid(),
            "ready": 0,
            "not_ready": self._not_ready(),
        }

"""Start a node: ``python -m django_keyspace.node --id n1 --listen 127.0.0.1:7080 --data DIR``.

``manage.py keyspace_node`` has the same flags and comes here too.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from django_keyspace import __version__
from django_keyspace.build_form import BUILD_FORM
from django_keyspace.exceptions import ConfigurationError, KeyspaceError, StorageError
from django_keyspace.node.allocator import keep_freed_memory
from django_keyspace.node.cli import add_arguments, command_of, config_from, log_format_of
from django_keyspace.node.cluster.node import ClusterNode, is_clustered
from django_keyspace.node.commit_log import LocalLog
from django_keyspace.node.config import NodeConfig
from django_keyspace.node.config_check import check
from django_keyspace.node.credential_reload import Renewal
from django_keyspace.node.data_folder import DataFolder
from django_keyspace.node.etcd.node import EtcdNode, require_fitting_folder
from django_keyspace.node.exit_codes import cannot_listen, exit_code, last_words
from django_keyspace.node.io.scheduler import LoopScheduler
from django_keyspace.node.kyoto.listening import listen_for_kyoto
from django_keyspace.node.log_format import json_line, log_line, set_up_logging
from django_keyspace.node.redis.connection import redis_factory
from django_keyspace.node.server.client_limit import limit_connections
from django_keyspace.node.server.http import HttpServer, Pages
from django_keyspace.node.server.leader_forwarding import Forwarder
from django_keyspace.node.server.metrics import Metrics
from django_keyspace.node.server.scripts import ScriptService, load_sources
from django_keyspace.node.server.server import Server, listening_socket, tls_of
from django_keyspace.node.server.shared_uses import SharedUses
from django_keyspace.node.server.startup_probes import StartingPages
from django_keyspace.node.server.status_pages import pages_of, watch_lag
from django_keyspace.node.single_to_cluster import Conversion, admit_waiting
from django_keyspace.node.state.staleness_publisher import FORGET_MS, beside_alone
from django_keyspace.node.suggested_commands import NODE_MODULE
from django_keyspace.node.tls import ServerTls
from django_keyspace.protocol.frames import PROTOCOL_VERSION
from django_keyspace.protocol.security import is_loopback
from django_keyspace.store import Store, open_store

logger = logging.getLogger("django_keyspace.node")


@dataclass(slots=True)
class _Sockets:
    """Sockets that are open before a node serves.

    Attributes:
        starting: answers probes meanwhile; None without pages.
        listening: where clients come, if it is open already.
        waiting: holds clients of the Unix socket, whose server has just ended.
    """

    starting: StartingPages | None
    listening: socket.socket | None = None
    waiting: socket.socket | None = None


def run(config: NodeConfig, *, attended: bool = False) -> None:
    """Serve until SIGTERM or SIGINT, then end in good order.

    Arguments:
        config: what the node was told.
        attended: whether to end when standard input is closed, too.
    Raises:
        KeyspaceError: the node could not start, or had to end.
    """
    config = replace(config, connections_max=limit_connections(config.connections_max), attended=attended)
    folder = DataFolder(config.data, config.node_id)
    sockets = _Sockets(None)
    try:
        sockets.starting = _starting_pages(config)
        require_fitting_folder(config, folder)
        is_member = config.log is not None or is_clustered(config, folder)
        if not is_member:
            _run_alone(config, folder, sockets)
            if sockets.listening is not None:  # it has become the first member of a cluster
                is_member = True
                config = replace(config, port=sockets.listening.getsockname()[1])
                sockets.starting = _starting_pages(config)
        if is_member:
            with asyncio.Runner(loop_factory=_loop_factory()) as runner:
                runner.run(_serve_cluster(config, folder, sockets))
    finally:
        if sockets.starting is not None:
            sockets.starting.close()
        folder.release()
    logger.info("Node %s has stopped; the store is synced and closed", config.node_id)


def _starting_pages(config: NodeConfig) -> StartingPages | None:
    """Answer probes from the first moment."""
    try:
        return StartingPages(config) if config.http is not None else None
    except ConfigurationError as error:
        raise cannot_listen(error) from error


def _listen(config: NodeConfig) -> socket.socket:
    try:
        return listening_socket(config)
    except ConfigurationError as error:
        raise cannot_listen(error) from error


def _run_alone(config: NodeConfig, folder: DataFolder, sockets: _Sockets) -> None:
    """Serve a store of its own. If the node becomes the first member of a cluster, its sockets stay open."""
    store = open_store(folder.store_path, config.store_options())
    try:
        # Opens it: whatever is wrong with it shows before a client comes.
        store.read("status")
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(_serve_alone(config, folder, store, sockets))
    finally:
        store.shutdown()


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """uvloop's where it is installed; None is asyncio's own."""
    try:
        import uvloop
    except ImportError:
        return None
    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory


async def _serve_alone(config: NodeConfig, folder: DataFolder, store: Store, sockets: _Sockets) -> None:
    loop = asyncio.get_running_loop()
    metrics = Metrics()
    log = LocalLog(store, loop, may_write_here=config.durability != "commit", on_group=metrics.group_written)
    scripts = ScriptService(store, log, loop, load_sources(store, config.scripts))
    tls = tls_of(config)
    server = Server(config, store, log, store.limits, metrics, scripts, tls=tls)
    renewal = Renewal(config, tls)
    renewal.takers.append(partial(setattr, server, "secret"))
    server.control.warnings = renewal.warnings
    ending = _Ending(loop, renewal.reload, config.attended)
    pages = pages_of(server, lambda: store)
    scheduler = LoopScheduler(loop)
    beside = server.control.beside = beside_alone(config, folder.path, folder.store_path, store, scheduler)
    sockets.listening = _listen(config)
    kept = sockets.listening.dup()
    reached = replace(config, port=kept.getsockname()[1])
    conversion = Conversion(reached, folder, store, log, scheduler)
    server.control.handlers["found_cluster"] = conversion.begin
    try:
        if beside.begin():
            await asyncio.sleep(FORGET_MS / 1000)
        async with _serving(server, folder, pages, sockets, [("durability", config.durability)]):
            beside.start()
            renewal.start()
            await ending.comes_before(conversion.wait())
            if conversion.is_done and not ending.event.is_set():
                await conversion.end_server(server)
                sockets.listening, sockets.waiting = kept, conversion.placeholder
            else:
                kept.close()
                logger.info("Node %s is stopping: it answers what is under way", config.node_id)
                await server.stop()
    finally:
        renewal.stop()
        beside.stop()
        scheduler.stop()


async def _serve_cluster(config: NodeConfig, folder: DataFolder, sockets: _Sockets) -> None:
    loop = asyncio.get_running_loop()
    tls = tls_of(config)
    renewal = Renewal(config, tls)
    ending = _Ending(loop, renewal.reload, config.attended)
    listening = sockets.listening = sockets.listening or _listen(config)
    copying = _forwarder(config, renewal, tls)
    node: ClusterNode | EtcdNode
    if config.log is None:
        node = ClusterNode(config, folder, tls, loop, ending.fail)
        renewal.takers.append(node.renew)
    else:
        node = EtcdNode(config, config.log, folder, tls, loop, ending.fail, copying.forward)
    if sockets.starting is not None:
        sockets.starting.reason = lambda: node.waits_for
    if not await ending.comes_before(node.find_cluster(listening)):
        listening.close()
        return
    node.open()
    try:
        is_settled = await ending.comes_before(node.settle(listening))
    except BaseException:
        await node.stop()
        raise
    if not is_settled:
        listening.close()
        await node.stop()
        return
    metrics, runtime = Metrics(), node.runtime
    runtime.on_group = metrics.group_written
    store = node.machine.store
    sources = load_sources(store, config.scripts)
    scripts = ScriptService(store, runtime, loop, sources, current=lambda: node.machine.store)
    links = node.peer_link if isinstance(node, ClusterNode) else None
    server = Server(
        config, node, runtime, store.limits, metrics, scripts, cluster=runtime.cluster, links=links, tls=tls
    )
    renewal.takers.append(partial(setattr, server, "secret"))
    server.secret = renewal.secret
    server.control.warnings = renewal.warnings
    server.forwarder = _forwarder(config, renewal, tls)
    if isinstance(node, ClusterNode):
        server.control.links = node.peers
        server.control.second_places = node.peers.doubles.recent
    server.control.beside = node.beside
    uses = SharedUses(runtime, lambda: node.machine.store, server.forwarder)
    server.control.handlers["node_uses"] = uses.learn
    pages = pages_of(server, lambda: node.machine.store, node)
    node.start()
    uses.start()
    renewal.start()
    async with _serving(server, folder, pages, sockets, node.facts()):
        await ending.event.wait()
        renewal.stop()
        if ending.failure is not None:
            await node.abandon()
            if isinstance(ending.failure, KeyspaceError):
                raise ending.failure
            raise StorageError(
                f"{ending.failure} See the log. What it had acknowledged is on its disk and on those of other nodes: start it "
                "again."
            )
        uses.stop()
        logger.info("Node %s is stopping: it hands over and answers what is under way", config.node_id)
        await node.hand_over()
        await server.stop()
        copying.close()
        await node.stop()


def _forwarder(config: NodeConfig, renewal: Renewal, tls: ServerTls | None) -> Forwarder:
    """What asks other nodes, as this one."""
    return Forwarder(config.node_id, lambda: renewal.secret, lambda: tls.dialling if tls is not None else None)


@contextlib.asynccontextmanager
async def _serving(
    server: Server,
    folder: DataFolder,
    pages: Pages,
    sockets: _Sockets,
    facts: Sequence[tuple[str, str]],
) -> AsyncIterator[None]:
    """Listen, say so, and have the pages of operators for as long as the block runs."""
    config = server.config
    try:
        address = await server.listen(sockets.listening)
    except ConfigurationError as error:
        raise cannot_listen(error) from error
    sockets.listening = None  # it is the server's, and closes with it
    dialects = await _listen_for_others(server)
    unix = await server.listen_unix(folder.socket_path)
    if sockets.waiting is not None:
        await admit_waiting(sockets.waiting, server)
    http = HttpServer(config, pages) if sockets.starting is not None else None
    http_address = None
    if http is not None and sockets.starting is not None:
        http_address = await http.listen(sockets.starting.socket.dup())
        sockets.starting.close()
    watching = asyncio.get_running_loop().create_task(watch_lag(server.metrics))
    folder.announce(address)
    # What exists now stays: the collector need not look at it again.
    gc.collect()
    gc.freeze()
    keep_freed_memory()
    _print_block(config, folder, address, folder.socket_path if unix else None, http_address, [*facts, *dialects])
    try:
        yield
    finally:
        watching.cancel()
        if http is not None:
            await http.stop()


async def _listen_for_others(server: Server) -> list[tuple[str, str]]:
    """Open the listeners for clients of other servers. What they are, and where."""
    config, loop = server.config, asyncio.get_running_loop()
    try:
        facts = await listen_for_kyoto(server)
    except ConfigurationError as error:
        raise cannot_listen(error) from error
    if config.redis is None:
        return facts
    if config.tls_cert is None and not is_loopback(config.redis[0]):
        logger.warning(
            "Redis' clients send the secret as it is, and %s has no TLS: give the node --tls-cert", config.redis[0]
        )
    try:
        address = await server.listen_for(redis_factory(server, loop), config.redis, "--redis")
    except ConfigurationError as error:
        raise cannot_listen(error) from error
    return [*facts, ("redis", f"{'rediss' if config.tls_cert else 'redis'}://{address}/0")]


class _Ending:
    """When this process has to end, and why.

    Arguments:
        loop: the event loop.
        reload: what SIGHUP does, if anything.
        attended: whether the end of standard input is a reason.

    Attributes:
        event: set when it has to end.
        failure: why it cannot go on; None for an orderly end.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, reload: Callable[[], object] | None, attended: bool) -> None:
        self.event = asyncio.Event()
        self.failure: str | KeyspaceError | None = None
        _on_signals(loop, self.event, reload)
        if attended:
            _end_with_parent(loop, self.event)

    def fail(self, reason: str | KeyspaceError) -> None:
        """The node cannot go on."""
        self.failure = self.failure or reason
        self.event.set()

    async def comes_before(self, work: Coroutine[Any, Any, None]) -> bool:
        """Do something that may take for ever. False if the end came first. Raises what the work raises."""
        task = asyncio.ensure_future(work)
        end = asyncio.ensure_future(self.event.wait())
        try:
            await asyncio.wait((task, end), return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                task.result()
            return task.done()
        finally:
            for future in (task, end):
                future.cancel()
            await asyncio.gather(task, end, return_exceptions=True)


def _on_signals(loop: asyncio.AbstractEventLoop, stopping: asyncio.Event, reload: Callable[[], object] | None) -> None:
    if hasattr(signal, "SIGHUP") and reload is not None:
        loop.add_signal_handler(signal.SIGHUP, reload)
    for number in (signal.SIGTERM, signal.SIGINT):
        try:
            loop.add_signal_handler(number, stopping.set)
        except NotImplementedError:  # Windows
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(stopping.set))


def _end_with_parent(loop: asyncio.AbstractEventLoop, stopping: asyncio.Event) -> None:
    """End when standard input is closed: whoever has started this process and held the other end is gone."""

    def look() -> None:
        try:
            if os.read(0, 4096):
                return
        except BlockingIOError:
            return
        except OSError:
            pass  # as good as closed
        loop.remove_reader(0)
        stopping.set()

    os.set_blocking(0, False)
    try:
        loop.add_reader(0, look)
    except OSError:  # a file or /dev/null: nobody holds its other end
        stopping.set()


def _print_block(
    config: NodeConfig,
    folder: DataFolder,
    address: str,
    unix: str | None,
    http: str | None,
    more: Sequence[tuple[str, str]],
) -> None:
    """Say what runs here. The last line is the address: whoever reads it can connect."""
    loop = type(asyncio.get_running_loop()).__module__.partition(".")[0]
    scheme = "keyspaces" if config.tls_cert else "keyspace"
    certificates = ", clients show certificates" if config.tls_ca else ""
    facts = [
        ("release", f"{__version__} ({BUILD_FORM}), protocol {PROTOCOL_VERSION}, {loop}"),
        ("data folder", str(folder.path)),
        *more,
        ("store", f"{config.databases} databases, at most {config.max_bytes:,} bytes"),
        ("secret", "clients must know it" if config.secret else "none"),
        ("tls", f"TLS 1.3{certificates}" if config.tls_cert else "none"),
        ("unix socket", unix or "none"),
        ("http", f"http://{http}/status" if http else "none"),
        ("process", str(os.getpid())),
        ("address", f"{scheme}://{address}/0"),
    ]
    title = f"Node {config.node_id} is ready"
    lines = [title, *(f"  {name:<12} {value}" for name, value in facts)]
    if config.log_format == "json" and _is_logged():
        lines = [json_line(title, **dict(facts))]
    # Whoever started the node may have closed the pipe: that is no reason not to serve.
    with contextlib.suppress(OSError):
        print("\n".join(lines), flush=True)


def _is_logged() -> bool:
    """Return whether standard output goes where the log goes, so that no other program reads it by itself."""
    try:
        output, log = os.fstat(1), os.fstat(2)
    except OSError:
        return False
    return (output.st_dev, output.st_ino) == (log.st_dev, log.st_ino)


def main(arguments: Sequence[str] | None = None) -> int:
    """The command line.

    Arguments:
        arguments: the flags, ``sys.argv`` if None.
    Returns:
        The exit code: 0 after an orderly end, 1 if the store or the folder failed, 2 for a wrong configuration.
    """
    parser = argparse.ArgumentParser(
        prog="python -m django_keyspace.node", description="Serve a keyspace store to clients."
    )
    add_arguments(parser)
    parser.add_argument(
        "--attended", action="store_true", help="End when standard input is closed: for a child process."
    )
    parser.add_argument("--version", action="version", version=f"django-keyspace {__version__} ({BUILD_FORM})")
    options = parser.parse_args(arguments)
    # First, so that also an error in the configuration is a line of the wanted format.
    log_format = log_format_of(vars(options))
    set_up_logging(log_format)
    try:
        config = config_from(vars(options))
        if options.check:
            print("\n".join(check(config)))
            return 0
        run(replace(config, command=command_of(vars(options), "-m", NODE_MODULE)), attended=options.attended)
    except KeyspaceError as error:
        print(log_line(logging.CRITICAL, last_words(error), log_format), file=sys.stderr)
        return exit_code(error)
    return 0


if __name__ == "__main__":
    sys.exit(main())

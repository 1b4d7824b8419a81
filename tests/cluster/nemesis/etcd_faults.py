"""Faults for the etcd that orders a cluster's writes. Each fault ends with a healthy etcd."""

from collections.abc import Callable
from contextlib import ExitStack

from .scene import Scene


def kill_leader_of_etcd(scene: Scene) -> None:
    """The other members elect another one, and the nodes find it."""
    servers = scene.etcd.servers
    number = servers.leader()
    servers.kill(number)
    scene.writes()
    scene.linger()
    servers.start(number)
    servers.wait_until_healthy()


def kill_most_of_etcd(scene: Scene) -> None:
    """No write is answered meanwhile, and none is lost."""
    servers = scene.etcd.servers
    numbers = list(range(len(scene.etcd.names)))
    scene.random.shuffle(numbers)
    most = numbers[: len(numbers) // 2 + 1]
    for number in most:
        servers.kill(number)
    for name in scene.place.nodes:
        scene.reads_here(name)
    scene.linger(0.5, 4.0)
    for number in most:
        servers.start(number)
    servers.wait_until_healthy()
    scene.writes()


def freeze_leader_of_etcd(scene: Scene) -> None:
    servers = scene.etcd.servers
    number = servers.leader()
    servers.pause(number)
    try:
        scene.writes()
        scene.linger()
    finally:
        servers.resume(number)
    servers.wait_until_healthy()


def freeze_etcd(scene: Scene) -> None:
    """Freeze etcd for longer than a lease lasts. The old leader must not continue as before."""
    servers = scene.etcd.servers
    numbers = range(len(scene.etcd.names))
    for number in numbers:
        servers.pause(number)
    scene.linger(0.5, 4.0)
    for number in numbers:
        servers.resume(number)
    servers.wait_until_healthy()
    scene.writes()


def lose_lease(scene: Scene) -> None:
    """Another node may lead at once, before the former leader notices."""
    for _ in range(3):
        scene.etcd.revoke_leadership()
        scene.linger(0.0, 0.3)
    scene.leader()


def compact_under_a_frozen_follower(scene: Scene) -> None:
    """The events that the follower missed are compacted when it wakes up."""
    with scene.frozen(scene.others(scene.leader())[0]):
        scene.linger(0.5, 1.5)
        scene.writes()
        scene.etcd.compact()


def use_up_quota(scene: Scene) -> None:
    """Reads go on. When there is room again, so do writes, without a restart."""
    scene.etcd.fill()
    scene.linger(0.5, 1.0)
    for name in scene.place.nodes:
        scene.reads_here(name)
    scene.etcd.make_room()
    scene.writes()


def restart_etcd(scene: Scene) -> None:
    """Each member in turn shuts down cleanly, as in an upgrade."""
    for number in range(len(scene.etcd.names)):
        scene.etcd.servers.restart(number)
    scene.writes()


def end_tokens(scene: Scene) -> None:
    """Setting the password ends the user's tokens, so the nodes have to log in again."""
    scene.etcd.servers.control("user", "passwd", "shop", "--interactive=false", given="hunter2")
    scene.writes()


def restore_etcd_without_loss(scene: Scene) -> None:
    """The snapshot has every entry, so all nodes carry on."""
    with ExitStack() as stack:
        for name in scene.place.nodes:
            stack.enter_context(scene.frozen(name))
        scene.etcd.revoke_leadership()  # fences off a transaction that is still on its way
        scene.etcd.servers.save()
        scene.etcd.servers.restore()
    scene.writes()
    for name in scene.place.nodes:
        scene.knows_leader(name)


Fault = Callable[[Scene], None]
ETCD_FAULTS: dict[str, Fault] = {
    fault.__name__: fault
    for fault in (
        kill_leader_of_etcd, kill_most_of_etcd, freeze_leader_of_etcd, freeze_etcd, lose_lease, compact_under_a_frozen_follower,
        use_up_quota, restart_etcd, end_tokens, restore_etcd_without_loss,
    )
}  # fmt: skip

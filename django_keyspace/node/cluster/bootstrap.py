"""Forms a cluster with the nodes of ``--peer``, or joins an existing one.

**Bootstrap** happens once. All nodes in ``--peer`` must be reachable, belong to no cluster, and have the same list of names.
Then the node with the smallest name generates the cluster's id, and saves it with the ids of all members. From then on the
cluster exists: the other nodes ask for that record and save it too. This is safe because:

- only one node can generate an id, since all have the same list and all must take part;
- after a crash at any step, a node either has the record or asks for it again;
- a node that has lost its folder has a new incarnation, which is on no list, so it is told to join instead.

**Joining** starts at any member, which names the leader. The leader adds the node as a learner. The node saves only the
cluster's id: its log starts empty and without members, and the leader connects to it.

Nothing is announced to other nodes before it is durable. The consensus core starts afterwards.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import (
    ConfigurationError,
    KeyspaceError,
    NoConnection,
    NoLeader,
    NotLeader,
    PeerRefused,
    ProtocolError,
    error_from_code,
)
from django_keyspace.node.cluster.connect import connect
from django_keyspace.node.cluster.handshake import JOIN, STATE, OutgoingHandshake, PeerHello
from django_keyspace.node.cluster.link import PeerLink
from django_keyspace.node.cluster.peers import Answer, Credentials
from django_keyspace.node.cluster.settings_agreement import require_same_store
from django_keyspace.node.raft import BadMessage, Membership, make_membership, membership_from_bytes
from django_keyspace.node.state.identity import Identity, address_of, member_info, name_of, new_cluster_id

logger = logging.getLogger("django_keyspace.node")

ASK_TIMEOUT_S: Final = 5.0
JOIN_TIMEOUT_S: Final = 15.0
ASK_AGAIN_S: Final = 0.2
JOIN_AGAIN_S: Final = 1.0
ANSWER_BYTES_MAX: Final = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class State:
    """A node's reply to a status request during discovery.

    Attributes:
        node: its member id.
        address: its address.
        cluster: its cluster, None if it is in none.
        first: its cluster's initial members; empty if the node joined later.
        now: the current members, as far as it knows.
        names: its own name and those in its ``--peer``; empty without that flag.
        is_moved: whether it has moved to an address that the cluster does not know yet: see ``relocation.py``.
    """

    node: str
    address: str = ""
    cluster: str | None = None
    first: Membership = field(default_factory=Membership)
    now: Membership = field(default_factory=Membership)
    names: tuple[str, ...] = ()
    is_moved: bool = False

    def fields(self) -> dict[str, Any]:
        """Return the state as plain values."""
        return {
            "node": self.node,
            "address": self.address,
            "cluster": self.cluster,
            "first": self.first.to_bytes(),
            "now": self.now.to_bytes(),
            "names": self.names,
            "is_moved": self.is_moved,
        }

    @classmethod
    def from_fields(cls, fields: Any) -> State:
        """Parse the result of :meth:`fields`. Raises :class:`ProtocolError`."""
        try:
            initial_members = membership_from_bytes(fields["first"])
            current_members = membership_from_bytes(fields["now"])
            names = tuple(fields["names"])
            is_moved = fields.get("is_moved") is True
            state = cls(
                fields["node"], fields["address"], fields["cluster"], initial_members, current_members, names, is_moved
            )
        except (BadMessage, LookupError, TypeError) as error:
            raise ProtocolError(f"A node sent an invalid status: {error!r:.100}") from error
        texts = (state.node, state.address, state.cluster or "", *state.names)
        if not all(type(text) is str for text in texts):
            raise ProtocolError("A node sent an invalid status.")
        return state


@dataclass(frozen=True, slots=True)
class Applicant:
    """The identity and credentials with which a node looks for its cluster.

    Attributes:
        identity: the node's identity.
        hello: its hello, with the purpose :data:`ASK`.
        credentials: its secret and TLS context.
        rejoin: returns the command for rejoining, given the addresses of members.
        remove: returns the command that removes the member with this node's name, given the addresses of members.
    """

    identity: Identity
    hello: PeerHello
    credentials: Credentials
    rejoin: Callable[[Sequence[str]], str]
    remove: Callable[[Sequence[str]], str] = lambda members: ""


# --- Requests ---------------------------------------------------------------------------------------------------------


class _Request:
    """Owns a link that sends a single request."""

    def __init__(self, frame: tuple[Any, ...]) -> None:
        self._frame = frame
        self.answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def link_up(self, link: PeerLink) -> None:
        link.send(self._frame)

    def link_frames(self, link: PeerLink, frames: list[Any]) -> None:
        if not self.answer.done():
            self.answer.set_result(frames[0])
        link.close()

    def link_down(self, link: PeerLink, error: Exception | None) -> None:
        if not self.answer.done():
            self.answer.set_exception(error or NoConnection("The connection closed before the reply arrived."))


async def ask(
    applicant: Applicant,
    address: str,
    frame: tuple[Any, ...],
    timeout_s: float = ASK_TIMEOUT_S,
    *,
    same_store: bool = False,
) -> Any:
    """Send one request to a node on a new connection, and return the result in its reply.

    Arguments:
        applicant: this node.
        address: the other node's address.
        frame: the request's name and arguments.
        timeout_s: the total timeout.
        same_store: whether the other node's store must have the same settings as this one's.
    Raises:
        KeyspaceError: the node did not answer, or returned an error.
    """
    # As the link's owner, the request sends the frame as soon as the handshake is complete.
    request = _Request(frame)
    link = PeerLink(request, OutgoingHandshake(applicant.hello, applicant.credentials.secret), ANSWER_BYTES_MAX)
    try:
        async with asyncio.timeout(timeout_s):
            await connect(link, address, applicant.credentials.tls)
            response = await request.answer
    except TimeoutError:
        raise NoConnection(f"No answer within {timeout_s:.0f} seconds.") from None
    finally:
        link.abort()
        request.answer.cancel()
    if same_store:
        require_same_store(applicant.hello, link.peer)
    return _result_of(response)


def _result_of(response: Any) -> Any:
    """Return the result in ``("ok", result)``, or raise the error in ``(code, message, ...)``."""
    if type(response) is tuple and len(response) >= 2:
        status, content, *rest = response
        if status == "ok" and not rest:
            return content
        if isinstance(status, str) and isinstance(content, str):
            error = error_from_code(status, content)
            address = rest[0] if len(rest) == 1 else None  # a node that does not lead adds the leader's address
            if isinstance(error, NotLeader) and isinstance(address, str):
                error.address = address
            raise error
    raise ProtocolError("The reply is not from a keyspace node.")


# --- Bootstrap ---------------------------------------------------------------------------------------------------------


class NotYet(Exception):
    """The cluster cannot be created or found yet. The message says what is missing."""


def decide(
    applicant: Applicant,
    names: Sequence[str],
    answers: Mapping[str, State | KeyspaceError],
    generate_cluster_id: Callable[[], str],
) -> Identity:
    """Return the identity that a node started with ``--peer`` should save, given what the other nodes have reported.

    If the cluster exists, the node adopts it, provided that it is one of the initial members. Otherwise the node with
    the smallest name creates it. In a :class:`State`, ``first`` is the initial membership and ``now`` the current one.

    Arguments:
        applicant: the node.
        names: the names of all initial members, including this node.
        answers: the state of each other node, or the error of asking it, by name.
        generate_cluster_id: returns the id for a new cluster.
    Returns:
        Its identity as a member of the cluster.
    Raises:
        NotYet: the caller should ask again.
        ConfigurationError, PeerRefused: the node can never become a member this way.
    """
    identity = applicant.identity
    states = {name: response for name, response in answers.items() if isinstance(response, State)}
    clustered = [state for state in states.values() if state.cluster]
    clusters = sorted({state.cluster or "" for state in clustered})
    if len(clusters) > 1:
        raise ConfigurationError(
            f"The nodes in --peer belong to different clusters: {', '.join(clusters)}. Check the addresses."
        )
    for state in clustered:
        if identity.member_id in state.first.members:
            return identity.in_cluster(clusters[0], state.first)
    for state in clustered:
        # No node lists this one as an initial member. A node that has just joined knows no members, and cannot judge.
        if state.first.members or state.now.members:
            # A current member is not refused: it waits below for a node that knows the initial members.
            if identity.member_id in state.now.members:
                continue
            raise _not_a_member_error(applicant, state)
    if clustered:
        # The cluster exists, but a node that has joined it later cannot tell who founded it.
        raise NotYet(f"Waiting for a node that knows the initial members of cluster {clusters[0]}.")
    # No cluster exists yet.
    _require_all_agree(names, answers, states)
    if identity.node != min(names):
        raise NotYet(f"Waiting for node {min(names)} to create the cluster.")
    founders = {identity.member_id: (identity.node, applicant.hello.address)}
    founders |= {state.node: (name, state.address) for name, state in states.items()}
    info = {member: member_info(name, address) for member, (name, address) in founders.items()}
    return identity.in_cluster(generate_cluster_id(), make_membership(founders, info=info))


def _not_a_member_error(applicant: Applicant, state: State) -> PeerRefused:
    """Return the error for a node whose id the existing cluster does not list. ``state`` is from one of its nodes."""
    identity = applicant.identity
    # A member with the same name but another id means that this node has lost its data folder.
    namesakes = [member for member in state.now.members or state.first.members if name_of(member) == identity.node]
    reason = (
        f"{identity.node} is a member, but this folder is empty. A member that lost its data must not vote"
        if namesakes
        else f"there is no node {identity.node} among its members"
    )
    return PeerRefused(
        f"The cluster {state.cluster} already exists, and {reason}. Nothing was changed. To let this node join as a fresh "
        f"learner:\n  {applicant.rejoin([state.address])}"
    )


def _require_all_agree(
    names: Sequence[str], answers: Mapping[str, State | KeyspaceError], states: Mapping[str, State]
) -> None:
    """Raise :class:`NotYet` unless all nodes have answered, and were started with the same members.

    ``answers`` has the state or the error of every other node by name, and ``states`` only the states.
    """
    missing = [f"{name} ({response})" for name, response in answers.items() if isinstance(response, KeyspaceError)]
    if missing:
        raise NotYet(f"Waiting to reach {'; '.join(missing)}")
    for name, state in states.items():
        if name_of(state.node) != name:
            raise NotYet(f"The address given for node {name} belongs to node {name_of(state.node)}. Check --peer.")
        if sorted(state.names) != sorted(names):
            raise NotYet(
                f"Node {name} was started with the members {', '.join(sorted(state.names)) or 'of another kind'}, and this node "
                f"with {', '.join(sorted(names))}. Start all with the same members."
            )


class Bootstrap:
    """Forms a cluster with the nodes named by ``--peer``.

    Arguments:
        applicant: the node.
        others: the addresses of the other nodes, by name.
        store: saves the node's identity durably.
        tell: receives the reason why the node is waiting.
    """

    def __init__(
        self,
        applicant: Applicant,
        others: Mapping[str, str],
        store: Callable[[Identity], None],
        tell: Callable[[str], None] = lambda reason: None,
    ) -> None:
        self._applicant = applicant
        self._report_waiting = tell
        self._others = dict(others)
        self._names = tuple(sorted({applicant.identity.node, *others}))
        self._save_identity = store
        self._was_asked = asyncio.Event()
        self._log = RateLimitedLog(logger, 10.0)

    def answer(self, peer: PeerHello, frame: tuple[Any, ...], reply: Answer) -> None:
        """Answer a discovery request from another node."""
        identity = self._applicant.identity
        if frame == (STATE,):
            reply(State(identity.member_id, self._applicant.hello.address, names=self._names).fields())
            # This node may be the last one that was missing.
            self._was_asked.set()
        else:
            reply(NoLeader(f"Node {identity.node} has not joined a cluster yet."))

    async def run(self) -> Identity:
        """Poll the other nodes until the cluster exists.

        Returns:
            The node's new identity, which has been saved.
        Raises:
            ConfigurationError, PeerRefused: the node can never become a member this way.
        """
        while True:
            self._was_asked.clear()
            responses = await asyncio.gather(*map(self._ask_for_state, self._others.values()))
            try:
                identity = decide(
                    self._applicant, self._names, dict(zip(self._others, responses, strict=True)), new_cluster_id
                )
            except NotYet as reason:
                self._report_waiting(str(reason))
                self._log.log(
                    logging.WARNING, (), f"Node {self._applicant.identity.node} has not joined a cluster yet. {reason}"
                )
            else:
                self._save_identity(identity)
                _log_bootstrap(identity)
                return identity
            # Pause before the next poll, but only until another node asks this one: it may be the missing one.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ASK_AGAIN_S):
                    await self._was_asked.wait()
            # Limit the rate, since two nodes can keep waking each other.
            await asyncio.sleep(ASK_AGAIN_S / 10)

    async def _ask_for_state(self, address: str) -> State | KeyspaceError:
        try:
            return State.from_fields(await ask(self._applicant, address, (STATE,)))
        except KeyspaceError as error:
            return error


def _log_bootstrap(identity: Identity) -> None:
    voters = identity.members.voters
    logger.info("Node %s is part of cluster %s with %s", identity.member_id, identity.cluster, ", ".join(voters))
    if len(voters) % 2 == 0:
        logger.warning(
            "The cluster has %d voters and tolerates the loss of %d, no more than a cluster of %d. Use an odd number.",
            len(voters),
            (len(voters) - 1) // 2,
            len(voters) - 1,
        )


# --- Joining ----------------------------------------------------------------------------------------------------------


async def _is_name_taken(applicant: Applicant, leader_address: str) -> bool:
    """Return whether this node could join once a member with its name, at another address, is removed."""
    try:
        leader = State.from_fields(await ask(applicant, leader_address, (STATE,), same_store=True))
    except KeyspaceError:
        return False
    return any(
        name_of(member) == applicant.hello.name
        and address_of(leader.now, member) not in (None, applicant.hello.address)
        for member in leader.now.members
        if member != leader.node
    )


async def join(applicant: Applicant, addresses: Sequence[str], store: Callable[[Identity], None]) -> Identity:
    """Join a cluster as a learner: ask until its leader has added this node.

    The addresses are tried in turn. If a node names the leader, that address is tried next.

    Arguments:
        applicant: the node.
        addresses: members of the cluster.
        store: saves the node's identity durably.
    Returns:
        The node's new identity, which has been saved.
    Raises:
        PeerRefused, ConfigurationError: the cluster refuses the node.
    """
    log = RateLimitedLog(logger, 10.0)
    turn = 0
    leader_hint = ""
    while True:
        address = leader_hint or addresses[turn % len(addresses)]
        # Following a hint does not use up the turn of a listed address.
        turn = turn + (not leader_hint)
        leader_hint = ""
        try:
            response = await ask(applicant, address, (JOIN,), JOIN_TIMEOUT_S)
            if not isinstance(response, dict) or not isinstance(response.get("cluster"), str):
                raise ProtocolError("The reply is not from a keyspace node.")
        except (PeerRefused, ConfigurationError) as error:
            # Asking again would not help. If an old member holds this node's name, say how to remove it.
            is_name_taken = type(error) is PeerRefused and await _is_name_taken(applicant, address)
            remedy = f" To remove it, run:\n  {applicant.remove(addresses)}" if is_name_taken else ""
            raise type(error)(f"The node at {address} refused the request to join. {error}{remedy}") from error
        except KeyspaceError as error:
            log.log(logging.WARNING, (address, type(error)), f"Cannot join through {address} yet: {error}")
            if isinstance(error, NotLeader) and error.address and error.address != address:
                leader_hint = error.address
            else:
                # Pause only after a whole round of the addresses.
                await asyncio.sleep(JOIN_AGAIN_S if turn % len(addresses) == 0 else 0)
            continue
        # The membership stays empty: the node learns it from the leader's log.
        identity = applicant.identity.in_cluster(response["cluster"], Membership())
        store(identity)
        logger.info(
            "Node %s has joined cluster %s as a learner. Once it has caught up, it can be promoted to a voter.",
            identity.member_id,
            identity.cluster,
        )
        return identity

"""Decides whether a member's data folder that starts on another address was moved or copied.

The node asks the other members before it takes part in anything:

- If the cluster has the new address (``keyspace_members move``), the node was moved, and continues.
- If a majority of the voters has moved and no other runs at its recorded address, the whole cluster was moved. The nodes find
  each other through ``--peer``, recognize each other by id, and continue. The leader then records the new addresses.
- If another member runs at its recorded address and knows this one elsewhere, only an operator can tell a move from a copy.
  The node exits, and prints the commands for both cases.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any, Final

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.exceptions import ConfigurationError, KeyspaceError, NodeRemoved, NoLeader
from django_keyspace.node.cluster.bootstrap import Applicant, NotYet, State, ask
from django_keyspace.node.cluster.handshake import STATE, PeerHello
from django_keyspace.node.cluster.peers import Answer
from django_keyspace.node.raft import Membership
from django_keyspace.node.state.identity import address_of, addresses_of, name_of

logger = logging.getLogger("django_keyspace.node")

ASK_AGAIN_S: Final = 0.3
PATIENCE_S: Final = 2.0
"""How long the leader may take to record an address that its own ``--peer`` names."""

type Moved = Mapping[str, tuple[str, str]]
"""The recorded and the actual address of each member that has moved, by member id."""


class KnownElsewhere(ConfigurationError):
    """The cluster is running, and has another address on record for this member."""


def decide(member: str, address: str, membership: Membership, states: Sequence[State]) -> Moved | None:
    """Tell a moved folder from a copy, by what the other members report.

    In a member's state, ``now`` is the membership as that member knows it. ``is_moved`` means that the member is itself
    at an address that the cluster has not recorded.

    Arguments:
        member: the id of the node.
        address: its current address.
        membership: the members according to its own log.
        states: the states that other nodes have reported.
    Returns:
        None if the cluster knows the node at its address. Otherwise the recorded and the actual address of each member
        that was moved with it, by id.
    Raises:
        NodeRemoved: the node is no longer a member.
        KnownElsewhere: only an operator can tell a move from a copy.
        NotYet: too few members have answered.
    """
    recorded_addresses = addresses_of(membership)
    others = [state for state in states if state.node in membership.members and state.node != member]
    for state in others:
        if member in state.now.retired:
            raise NodeRemoved(f"Node {name_of(member)} was removed from its cluster, and its id is never used again.")
        if not state.is_moved and address_of(state.now, member) == address:
            return None
    unmoved = next((state for state in others if not state.is_moved), None)
    if unmoved is not None:
        old_address = address_of(unmoved.now, member) or recorded_addresses.get(member, "another address")
        raise KnownElsewhere(
            f"Node {name_of(unmoved.node)} of the same cluster runs at {unmoved.address}, and knows this member at {old_address}."
        )
    # Every member that has answered has moved too. With a majority of the voters, the whole cluster was moved.
    moved = {state.node: (recorded_addresses.get(state.node, ""), state.address) for state in others}
    voters = membership.voters
    present_voters = {member, *moved} & set(voters)
    if 2 * len(present_voters) <= len(voters):
        missing = ", ".join(
            f"{name_of(voter)} ({recorded_addresses.get(voter, 'no address')})"
            for voter in voters
            if voter not in present_voters
        )
        raise NotYet(
            f"No member of its cluster answers at its old address: {missing}. If all nodes were moved, start each with "
            "the new addresses of the others (--peer NAME=HOST:PORT). They resume once a majority is connected."
        )
    return moved


class Relocation:
    """Holds back a member at a new address until it is clear that the member was moved.

    Arguments:
        applicant: the node.
        membership: the members according to its own log.
        addresses: further addresses to try, from ``--peer`` and ``--join``.
        tell: receives the reason why the node is waiting.
    """

    def __init__(
        self, applicant: Applicant, membership: Membership, addresses: Sequence[str], tell: Callable[[str], None]
    ) -> None:
        self._applicant = applicant
        self._membership = membership
        own_address = applicant.hello.address
        recorded_addresses = [
            address for node, address in addresses_of(membership).items() if node != applicant.identity.member_id
        ]
        self._addresses = sorted({*recorded_addresses, *addresses} - {own_address})
        self._report_waiting = tell
        self._log = RateLimitedLog(logger, 10.0)

    def answer(self, peer: PeerHello, frame: tuple[Any, ...], reply: Answer) -> None:
        """Answer a discovery request from another node."""
        identity = self._applicant.identity
        if frame == (STATE,):
            address = self._applicant.hello.address
            cluster = identity.cluster
            reply(
                State(identity.member_id, address, cluster, identity.members, self._membership, is_moved=True).fields()
            )
        else:
            reply(NoLeader(f"Node {identity.node} is still waiting for its cluster."))

    async def run(self) -> Moved | None:
        """Ask the other members until :func:`decide` can tell whether this folder was moved, and return its result.

        Raises:
            NodeRemoved: the node is no longer a member.
            KnownElsewhere: the cluster still knows the node at another address after ``PATIENCE_S``.
        """
        identity = self._applicant.identity
        address = self._applicant.hello.address
        deadline_s = monotonic() + PATIENCE_S
        while True:
            states = [
                state
                for state in await asyncio.gather(*map(self._ask_for_state, self._addresses))
                if isinstance(state, State)
            ]
            same_cluster = [state for state in states if state.cluster == identity.cluster]
            try:
                return decide(identity.member_id, address, self._membership, same_cluster)
            except NotYet as reason:
                self._report_waiting(str(reason))
                self._log.log(
                    logging.WARNING, (), f"Node {identity.node} is waiting at its new address, {address}. {reason}"
                )
            except KnownElsewhere as reason:
                self._report_waiting(str(reason))
                # A leader whose --peer names the new address may be about to record it, so this is not final at first.
                if monotonic() > deadline_s:
                    raise
            await asyncio.sleep(ASK_AGAIN_S)

    async def _ask_for_state(self, address: str) -> State | KeyspaceError:
        try:
            return State.from_fields(await ask(self._applicant, address, (STATE,)))
        except KeyspaceError as error:
            return error

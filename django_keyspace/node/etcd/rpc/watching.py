"""Watches a range of keys for as long as one connection lasts.

A watch is never resumed on another connection. etcd may have been restored in between, and then revisions mean something else.
"""

from collections.abc import Callable
from contextlib import aclosing

from django_keyspace.node.etcd.interfaces import EtcdCompacted, EtcdUnknown, Events
from django_keyspace.node.etcd.rpc import messages
from django_keyspace.node.etcd.rpc.failures import CallFailed, Kind, explain
from django_keyspace.node.etcd.rpc.members import Member, Members


async def watch_keys(members: Members, connection: int, request: bytes, on_events: Callable[[Events], None]) -> None:
    """Report changes until the task is cancelled.

    Arguments:
        members: provides the connection.
        connection: the number of the connection that the watch belongs to.
        request: the encoded ``WatchRequest``.
        on_events: receives the changes.
    Raises:
        EtcdUnknown: the connection was lost.
        EtcdCompacted: the start revision was compacted.
        EtcdError: etcd refuses the watch.
    """
    member = await members.current()
    has_renewed_token = False
    while members.connection == connection:
        token = member.token
        try:
            await _run_watch(member, request, on_events)
        except CallFailed as failed:
            kind, error = explain(failed)
            # The member has failed, and the watch ends with its connection.
            if kind not in (Kind.TOKEN, Kind.REFUSED):
                members.leave(member, str(error))
                break
            if has_renewed_token:
                raise error from None
            # Log in again once, even after a refusal: etcd 3.4 reports an expired token as "permission denied". It
            # checks the token only when the watch is created.
            await members.renew_token(member, token, error)
            has_renewed_token = True
    raise EtcdUnknown("The connection to etcd was lost.")


async def _run_watch(member: Member, request: bytes, on_events: Callable[[Events], None]) -> None:
    """Create the watch, and pass its events to ``on_events``.

    This never returns: the end of the watch is an exception.
    """
    async with aclosing(member.channel.stream("Watch/Watch", request, member.metadata)) as responses:
        async for data in responses:
            response = messages.read_watch(data)
            if response.compact_revision:
                raise EtcdCompacted(f"etcd was compacted to revision {response.compact_revision}, past this watch.")
            if response.is_cancelled:
                raise CallFailed("UNAVAILABLE", response.reason or "the watch was cancelled")
            # The first response only confirms the watch. One without changes reports progress.
            if not response.is_created:
                member.has_events = True
                revision = response.changed[-1].mod_revision if response.changed else response.revision
                # After a fragment, more events of its last revision may follow, so only the one before is complete.
                on_events(Events(revision - 1 if response.is_fragment else revision, response.changed))
    raise CallFailed("UNAVAILABLE", "the connection was closed")

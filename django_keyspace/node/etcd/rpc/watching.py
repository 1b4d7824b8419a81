"""Watches a range of keys for as long as one connection lasts.

A watch is never resumed on another connection. etcd may have been restored in between, and then revisions mean something else.
"""

from __future__ import annotations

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
    has_new_token = False
    while members.connection == connection:
        token = member.token
        try:
            await _stream(member, request, on_events)
        except CallFailed as failed:
            kind, error = explain(failed)
            if kind not in (Kind.TOKEN, Kind.REFUSED):
                members.leave(member, str(error))
                break
            if has_new_token:
                raise error from None
            # etcd 3.4 reports an expired token as "permission denied". It checks only when the watch is created.
            await members.renew_token(member, token, error)
            has_new_token = True
    raise EtcdUnknown("The connection to etcd was lost.")


async def _stream(member: Member, request: bytes, on_events: Callable[[Events], None]) -> None:
    async with aclosing(member.channel.stream("Watch/Watch", request, member.metadata)) as answers:
        async for data in answers:
            answer = messages.read_watch(data)
            if answer.compact_revision:
                raise EtcdCompacted(f"etcd was compacted to revision {answer.compact_revision}, past this watch.")
            if answer.is_cancelled:
                raise CallFailed("UNAVAILABLE", answer.reason or "the watch was cancelled")
            if not answer.is_created:
                member.has_events = True
                revision = answer.changed[-1].mod_revision if answer.changed else answer.revision
                on_events(Events(revision - 1 if answer.is_fragment else revision, answer.changed))
    raise CallFailed("UNAVAILABLE", "the connection was closed")

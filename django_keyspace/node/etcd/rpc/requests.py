"""Sends a request to etcd, and retries it on another member if that is safe."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass

from django_keyspace.node.etcd.interfaces import EtcdError, EtcdUnknown
from django_keyspace.node.etcd.rpc.failures import CallFailed, Failure, Kind, explain
from django_keyspace.node.etcd.rpc.members import PAUSE_S, Member, Members


@dataclass(frozen=True, slots=True)
class Request[T]:
    """A request to etcd.

    Attributes:
        method: such as ``KV/Txn``.
        data: the encoded message.
        read: decodes the answer.
        is_repeatable: whether it may safely run twice.
        is_batch: whether it reads a number of keys that the caller chose. It is not repeated once its answer has failed to
            arrive, because the answer may be too large for the deadline. The caller asks for less instead.
        is_stream: whether the method answers more than once; the first answer counts.
        ignored: an error that counts as success. ``read`` then gets an empty answer.
    """

    method: str
    data: bytes
    read: Callable[[bytes], T]
    is_repeatable: bool = True
    is_batch: bool = False
    is_stream: bool = False
    ignored: type[EtcdError] | None = None


async def ask[T](members: Members, request: Request[T], timeout_s: float) -> T:
    """Send a request and return its decoded response. Failed attempts are retried within ``timeout_s``, if safe.

    Raises:
        EtcdUnknown: it timed out, or the connection was lost and the request is a batch or not repeatable.
        EtcdError: etcd refused it.
    """
    # Limit each attempt, so that an unresponsive member leaves time to try another.
    attempt_timeout_s = timeout_s / 3 if request.is_repeatable else timeout_s
    last_error = "no answer"
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                member = await members.current()
                # Noted now, since another request may replace the token before this attempt fails.
                token = member.token
                member.waiting += 1
                # Only writes are not repeatable. They bring the next check of etcd's free space forward.
                if not request.is_repeatable:
                    member.note_write(len(request.data), members.quota_bytes)
                try:
                    return request.read(await _send(member, request, attempt_timeout_s))
                except CallFailed as failed:
                    failure = explain(failed)
                finally:
                    member.waiting -= 1
                if request.ignored is not None and isinstance(failure.error, request.ignored):
                    # This error counts as success, such as revoking a lease that has expired.
                    return request.read(b"")
                last_error = str(failure.error)
                # Raises after a refusal. Otherwise it logs in again, or moves on to the next member.
                await _prepare_retry(members, member, token, failure)
                # A batch of keys may be too large to arrive in time, so its caller asks for fewer instead of repeating
                # it.
                if failure.kind is Kind.UNKNOWN and request.is_batch:
                    raise EtcdUnknown(f"etcd's member {member.endpoint} did not deliver a batch: {failure.error}.")
                if failure.kind is Kind.UNKNOWN and not request.is_repeatable:
                    raise EtcdUnknown(
                        f"The connection to etcd's member {member.endpoint} broke before its answer came: {failure.error}. "
                        "The request may have been carried out."
                    )
    except TimeoutError:
        reason = (members.trouble or last_error).rstrip(".")
        raise EtcdUnknown(f"etcd did not answer within {timeout_s:g} s: {reason}.") from None


async def _prepare_retry(members: Members, member: Member, token: str, failure: Failure) -> None:
    """Prepare for a retry by logging in again or leaving the member. Raises the error if a retry cannot help."""
    if failure.kind is Kind.REFUSED:
        raise failure.error
    if failure.kind is Kind.TOKEN:
        await members.renew_token(member, token, failure.error)
        return
    members.leave(member, str(failure.error))
    if failure.kind is Kind.NOT_DONE:
        await asyncio.sleep(PAUSE_S)


async def _send[T](member: Member, request: Request[T], timeout_s: float) -> bytes:
    """Make one attempt, and return the encoded response: the first one, if the method is a stream."""
    if not request.is_stream:
        return await member.channel.call(request.method, request.data, member.metadata, timeout_s)
    async with aclosing(member.channel.stream(request.method, request.data, member.metadata, timeout_s)) as responses:
        async for response in responses:
            return response
    raise CallFailed("UNAVAILABLE", "the connection was closed")

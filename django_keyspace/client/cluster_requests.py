"""Wraps reads for a cluster, and unwraps the results of calls. Sans-IO.

A read travels as the operation ``at``. Its arguments are the consistency level, the lowest acceptable log index, the
maximum staleness and the read itself. Its result is the read's result, the log index, the data's age and the node's
name.
"""

from collections.abc import Sequence
from typing import Any, Final

from django_keyspace.client.consistency import note_seen, seen_index
from django_keyspace.client.retry_limits import SHAPES, Answer, shape_result
from django_keyspace.client.topology import Cluster
from django_keyspace.exceptions import ProtocolError
from django_keyspace.operations import CHANGES
from django_keyspace.protocol.addresses import Endpoint

ANYWHERE: Final = frozenset({"session", "dirty"})
"""Levels of reads that any node may answer."""


def with_level(cluster: Cluster, name: str, arguments: Sequence[Any]) -> Sequence[Any]:
    """Return a read as the arguments of the operation ``at``, whose answer includes the log index.

    A plain read becomes a safe read. A session read asks for the index that its session has seen.
    """
    if name != "at":
        return "safe", 0, None, (name, *arguments)
    level, min_index, max_staleness_ms, read = arguments
    if level == "session" and cluster.id is not None:
        min_index = max(min_index, seen_index(cluster.id))
    return level, min_index, max_staleness_ms, read


def result_of(cluster: Cluster, endpoint: Endpoint, name: str, arguments: Sequence[Any], reply: Answer) -> Any:
    """Return the result in a successful reply, and record its log index so that session reads see at least that state.

    Lists, which arrive as tuples, are converted back.

    Arguments:
        endpoint: the node that answered.
        name: the operation, as the caller named it.
        arguments: its arguments; for a read, the result of :func:`with_level`.
        reply: the request's id, the status, the result, and for a write the log index.
    Raises:
        ProtocolError: the reply does not fit the operation.
    """
    result = reply[2]
    if name in CHANGES or name == "members":
        # These were sent without "at". An index of 0 stands for none.
        index = reply[3] if len(reply) > 3 else 0
        if name in SHAPES:
            result = shape_result(name, arguments, result)
    else:
        if type(result) is not tuple or len(result) != 4:
            raise ProtocolError(f"{endpoint} sent an invalid reply to {name!r}.")
        read_result, index, age_ms, node = result
        _, _, _, read = arguments
        if read[0] in SHAPES:
            read_result = shape_result(read[0], read[1:], read_result)
        # Only a caller that has asked for "at" itself gets the whole tuple.
        result = (read_result, index, age_ms, node) if name == "at" else read_result
    if type(index) is not int:
        raise ProtocolError(f"{endpoint} answered {name!r} without an index.")
    if index and cluster.id is not None:
        note_seen(cluster.id, index)
    return result

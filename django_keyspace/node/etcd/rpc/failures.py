"""Classifies failed calls as refused, safe to retry, or of unknown outcome."""

from enum import Enum
from typing import Final, NamedTuple

from django_keyspace._utils.quoting import printable
from django_keyspace.node.etcd.interfaces import (
    EtcdCompacted,
    EtcdDenied,
    EtcdError,
    EtcdFull,
    EtcdLeaseLost,
    EtcdTooLarge,
    EtcdTooManyOperations,
)

QUOTA_IS_FULL: Final = (
    "etcd's quota is used up, so it accepts no writes. Delete other programs' unused keys, then run "
    "'etcdctl compact REVISION' ('etcdctl endpoint status -w fields' shows the revision), 'etcdctl defrag --cluster' and "
    "'etcdctl alarm disarm'. If the alarm returns, restart etcd with a larger --quota-backend-bytes, and disarm it again."
)
LEASE_IS_LOST: Final = "The lease has expired or was revoked."
_TOO_LARGE: Final = (
    "The request is too large for etcd. Raise --max-request-bytes on all its members (1.5 MiB by default)."
)
_BAD_LOGIN: Final = (
    "etcd does not accept the user and password. Check them with 'etcdctl --user USER get keyspace/NAME/head'."
)


class CallFailed(Exception):
    """A gRPC call failed. The client converts it to an :class:`EtcdError`.

    Attributes:
        code: the name of its gRPC status, such as ``UNAVAILABLE``.
        details: the text that came with it.
    """

    def __init__(self, code: str, details: str) -> None:
        super().__init__(code, details)
        self.code = code
        self.details = details


class Kind(Enum):
    """The outcome of a failed request."""

    REFUSED = "refused"
    """Retrying does not help."""
    TOKEN = "token"
    """Not applied, because the token is missing or has expired."""
    NOT_DONE = "not done"
    """Not applied; another member may accept it."""
    UNKNOWN = "unknown"
    """Possibly applied."""


class Failure(NamedTuple):
    """A classified failure, with the error to report."""

    kind: Kind
    error: EtcdError


_REFUSALS: Final[tuple[tuple[str, type[EtcdError], str], ...]] = (
    ("database space exceeded", EtcdFull, QUOTA_IS_FULL),
    ("request is too large", EtcdTooLarge, _TOO_LARGE),
    ("message larger than max", EtcdTooLarge, _TOO_LARGE),
    (
        "too many operations in txn",
        EtcdTooManyOperations,
        "The transaction has too many operations for etcd. Raise --max-txn-ops on all its members (128 by default).",
    ),
    ("required revision has been compacted", EtcdCompacted, "etcd has compacted this revision."),
    ("lease not found", EtcdLeaseLost, LEASE_IS_LOST),
    # etcd reports this with the status UNKNOWN for a user without a password
    ("authentication failed", EtcdError, _BAD_LOGIN),
    ("user name not found", EtcdDenied, "etcd does not know this user. Add it with 'etcdctl user add'."),
    (
        "permission denied",
        EtcdDenied,
        "etcd does not let this user read and write the log's keys. Run 'etcdctl role grant-permission ROLE readwrite "
        "keyspace/NAME/ --prefix' for one of the user's roles.",
    ),
    (
        "corrupt cluster",
        EtcdError,
        "etcd has raised its CORRUPT alarm. Replace the member that 'etcdctl alarm list' names, then run 'etcdctl alarm disarm'.",
    ),
)
_NOT_APPLIED_PHRASES: Final = (
    "not capable",  # a member that is starting; FAILED_PRECONDITION since 3.6
    "no leader",
    "too many requests",
    "proposal dropped",
    "rpc not supported for learner",
    "failed to connect",
    "errors resolving",
)
_TOKEN_PHRASES: Final = ("user name is empty", "invalid auth token", "revision of auth store is old")
_CLIENT_CERTIFICATE_PHRASES: Final = ("CERTIFICATE_REQUIRED", "ALERT_BAD_CERTIFICATE", "ALERT_UNKNOWN_CA")
_TEMPORARY_CODES: Final = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL", "ABORTED"})


def explain(failed: CallFailed) -> Failure:
    """Return whether a failed call may have been applied or can be retried, together with the error to report.

    The call is classified mostly by phrases in its text, because status codes differ between releases of etcd.
    """
    details = failed.details
    for phrase, error_class, message in _REFUSALS:
        if phrase in details:
            return Failure(Kind.REFUSED, error_class(message))
    if any(phrase in details for phrase in _TOKEN_PHRASES):
        return Failure(
            Kind.TOKEN,
            EtcdError(
                "etcd requires authentication. Set --etcd-user and its password, or an --etcd-cert whose common name is a user."
            ),
        )
    if description := _certificate_problem(details):
        return Failure(Kind.REFUSED, EtcdError(description))
    description = "no answer in time" if failed.code == "DEADLINE_EXCEEDED" else _connection_problem(details)
    description = description or printable(details, 300)
    # These phrases come first: they prove that nothing was applied, which a temporary status code leaves open.
    if any(phrase in details for phrase in _NOT_APPLIED_PHRASES):
        return Failure(Kind.NOT_DONE, EtcdError(description))
    if failed.code in _TEMPORARY_CODES:
        return Failure(Kind.UNKNOWN, EtcdError(description))
    return Failure(Kind.REFUSED, EtcdError(f"etcd refused the request: {description}."))


def _certificate_problem(details: str) -> str:
    """Return what is wrong with TLS, judging by OpenSSL's text, or "" if nothing is.

    "It" in the result is the member.
    """
    if "certificate is not valid for" in details:
        return "its certificate is for another host"
    if "CERTIFICATE_VERIFY_FAILED" in details:
        reason = details.partition("CERTIFICATE_VERIFY_FAILED: ")[2].partition(":")[0]
        return f"its certificate is not accepted ({reason or 'unknown authority'}): check --etcd-ca"
    if any(phrase in details for phrase in _CLIENT_CERTIFICATE_PHRASES):
        return "it requires a client certificate from an authority that it trusts: check --etcd-cert"
    if "WRONG_VERSION_NUMBER" in details or "RECORD_LAYER_FAILURE" in details:
        return "it does not speak TLS: use etcd://, not etcds://"
    return ""


def _connection_problem(details: str) -> str:
    """Return why there is no connection, judging by a failure's text, or "" if that names another problem."""
    if "Connection refused" in details:
        return "connection refused"
    if "Failed parsing HTTP/2" in details:
        return "it speaks another protocol than etcd"
    if "errors resolving" in details:
        return "its name cannot be resolved"
    if "failed to connect" in details and "Socket closed" in details:
        return "it closes the connection. Use etcds:// if it has TLS, and etcd:// if not"
    if "failed to connect" in details:
        return printable(details.partition("last error: ")[2], 200) or "no connection"
    return ""

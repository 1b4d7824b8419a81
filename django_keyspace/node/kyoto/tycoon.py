"""The server side of Kyoto Tycoon's protocols: binary and RPC over HTTP, on one port and in any order."""

from collections.abc import Iterable
from typing import Final

from django_keyspace.dialects.kyoto.records import Refused
from django_keyspace.exceptions import (
    InvalidArgument,
    KeyspaceError,
    MissingKey,
    NotANumber,
    NotSupported,
    NumberOverflow,
    ProtocolError,
    ScriptError,
    TransportError,
    UnknownScript,
    WrongType,
)
from django_keyspace.node.kyoto import http
from django_keyspace.node.kyoto.binary import ERROR, MAGICS, read_request
from django_keyspace.node.kyoto.calls import CALLS, SIGNALS, UNSUPPORTED, Cursors, RpcCall
from django_keyspace.node.kyoto.feeding import Budget, Feeder, Reading, Request, at_once
from django_keyspace.node.server.interfaces import Service
from django_keyspace.operations import Limits
from django_keyspace.operations.steps import Steps

_RPC: Final = "/rpc/"
_ENCODING_FACTOR: Final = 3
"""Encoding can make a body this many times larger."""
_STATUSES: Final = (
    ((UnknownScript, NotSupported), 501),
    ((MissingKey, NotANumber, NumberOverflow, WrongType, ScriptError), http.REFUSED),
    ((ProtocolError,), 413),
    ((InvalidArgument,), 400),
    ((TransportError,), 503),
)


class TycoonDialect:
    """Parses and answers the requests of one connection.

    Arguments:
        limits: sizes, and the number of databases.
        request_bytes_max: the largest request.
    """

    name = "Kyoto Tycoon"

    def __init__(self, limits: Limits, request_bytes_max: int) -> None:
        self._limits = limits
        self._request_bytes_max = request_bytes_max
        self._cursors: Cursors = {}
        self._speaks_http = False
        self._feeder = Feeder(self._parse_requests(), self.refusal)
        self.is_over = False

    def feed(self, data: bytes) -> Iterable[Request]:
        """Parse received bytes, and return the complete requests."""
        requests = self._feeder.feed(data)
        self.is_over = self._feeder.is_over
        return requests

    def refusal(self, error: KeyspaceError) -> bytes:
        """Encode an error reply."""
        return _exception_response(error, keep_alive=False) if self._speaks_http else ERROR

    def _parse_requests(self) -> Reading:
        """Parse requests until one closes the connection. The first byte of each tells the binary protocol from HTTP.

        This is a parser for ``feeding.py``: it yields a number to receive that many bytes, and each complete request.
        """
        while True:
            first_byte = yield 1
            self._speaks_http = first_byte not in MAGICS
            if not self._speaks_http:
                yield (yield from read_request(first_byte, self._request_bytes_max, self._limits.value_bytes_max))
                continue
            budget = Budget(_ENCODING_FACTOR * self._request_bytes_max)
            call: http.HttpRequest = yield from http.read_call(first_byte, budget)
            yield Request(self._steps_for(call), budget.used)
            if not call.keep_alive:
                return

    def _steps_for(self, call: http.HttpRequest) -> Steps[bytes]:
        """Return the steps that answer an HTTP request: a generator that runs its operations and returns the response.

        An invalid or unsupported request needs no operation, and gets its error at once.
        """
        has_body = call.method != "HEAD"
        if call.problem is not None:
            return at_once(_error_response(*call.problem, keep_alive=call.keep_alive, has_body=has_body))
        name = call.path.removeprefix(_RPC)
        if call.method not in ("GET", "HEAD", "POST"):
            return at_once(
                _error_response(
                    501, f"Unsupported method. Use GET or POST with a path under {_RPC}.", keep_alive=call.keep_alive
                )
            )
        if name in UNSUPPORTED or call.arguments.keys() & SIGNALS:
            feature = "signals" if name not in UNSUPPORTED else name
            return at_once(
                _error_response(
                    501, f"This node does not support {feature}.", keep_alive=call.keep_alive, has_body=has_body
                )
            )
        if not call.path.startswith(_RPC) or name not in CALLS:
            message = f"There is no {call.path[:80]}. Calls are under {_RPC}: {', '.join(CALLS)}."
            return at_once(_error_response(501, message, keep_alive=call.keep_alive, has_body=has_body))
        return self._run_call(name, call, has_body)

    def _run_call(self, name: str, call: http.HttpRequest, has_body: bool) -> Steps[bytes]:
        """Run a call under ``/rpc/``, and return the response with its results or its error."""
        try:
            pairs = yield from CALLS[name](RpcCall(call.arguments, self._limits, self._cursors))
        except Refused as refusal:
            return _error_response(http.REFUSED, str(refusal), keep_alive=call.keep_alive, has_body=has_body)
        except KeyspaceError as error:
            return _exception_response(error, keep_alive=call.keep_alive, has_body=has_body)
        return http.response(200, pairs, keep_alive=call.keep_alive, with_body=has_body)


def _exception_response(error: KeyspaceError, *, keep_alive: bool, has_body: bool = True) -> bytes:
    status = next((status for kinds, status in _STATUSES if isinstance(error, kinds)), 500)
    return _error_response(status, str(error), keep_alive=keep_alive, has_body=has_body)


def _error_response(status: int, message: str, *, keep_alive: bool, has_body: bool = True) -> bytes:
    return http.response(status, {b"ERROR": message.encode()}, keep_alive=keep_alive, with_body=has_body)


def tycoon(service: Service) -> TycoonDialect:
    """Return the dialect of a new connection."""
    return TycoonDialect(service.limits, service.hello.frame_bytes_max)

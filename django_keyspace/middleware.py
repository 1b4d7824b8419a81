"""``SessionTokenMiddleware``: each visitor reads their own writes, whichever worker and node serves them.

For aliases of a cluster with the ``consistency`` option set to ``session``. See docs/deploy/consistency.md.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.conf import settings
from django.core.signing import BadSignature, Signer
from django.http import HttpRequest, HttpResponseBase
from django.utils.cache import patch_vary_headers

from django_keyspace.client.consistency import Seen, session

COOKIE_NAME: Final = "keyspace_token"
COOKIE_AGE_S: Final = 3600
"""Long enough for every node to have applied the entries that the token refers to."""
COOKIE_CHARACTERS_MAX: Final = 1024
CLUSTERS_MAX: Final = 8
"""The maximum number of clusters in a token."""
_DIGITS_MAX: Final = 19


class SessionTokenMiddleware:
    """Carries a visitor's position in each cluster's log from request to request, in a signed cookie.

    The cookie holds only cluster ids and log indexes: no data, and nothing about the visitor. It is set when a request has
    read or written something newer. A forged cookie, or one for a cluster that no longer exists, is ignored. The middleware
    supports sync and async requests.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self.get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> HttpResponseBase | Awaitable[HttpResponseBase]:
        if self._is_async:
            return self._acall(request)
        cookie_indexes = read_token(request.COOKIES.get(COOKIE_NAME))
        with session(cookie_indexes) as seen:
            response: HttpResponseBase = self.get_response(request)
        return _update_cookie(response, cookie_indexes, seen)

    async def _acall(self, request: HttpRequest) -> HttpResponseBase:
        cookie_indexes = read_token(request.COOKIES.get(COOKIE_NAME))
        with session(cookie_indexes) as seen:
            response: HttpResponseBase = await self.get_response(request)
        return _update_cookie(response, cookie_indexes, seen)


def read_token(text: str | None) -> dict[str, int]:
    """Return the log index for each cluster in a cookie. Returns an empty dict if it is missing, forged or malformed."""
    if not text or len(text) > COOKIE_CHARACTERS_MAX:
        return {}
    try:
        token = _signer().unsign(text)
    except BadSignature:
        return {}
    indexes: dict[str, int] = {}
    # A token has the form "CLUSTER-INDEX.CLUSTER-INDEX".
    for part in token.split("."):
        cluster, _, index = part.rpartition("-")
        is_number = index.isascii() and index.isdigit() and len(index) <= _DIGITS_MAX
        if cluster and is_number:
            indexes[cluster] = int(index)
    return indexes


def make_token(indexes: dict[str, int]) -> str:
    """Return the signed cookie value for a log index per cluster. Keeps only the last clusters if there are too many."""
    last_clusters = list(indexes)[-CLUSTERS_MAX:]
    # Dots separate the parts, so an id that contains one could not be read back.
    parts = [f"{cluster}-{indexes[cluster]}" for cluster in last_clusters if "." not in cluster]
    return _signer().sign(".".join(parts))


def _update_cookie(response: HttpResponseBase, cookie_indexes: dict[str, int], seen: Seen) -> HttpResponseBase:
    """Set the cookie on a response if the request has advanced the visitor's position in some cluster's log.

    ``cookie_indexes`` has the log index for each cluster as the request's cookie gave it. ``seen`` has them after the
    request's reads and writes.
    """
    indexes = seen.as_dict()
    if indexes != cookie_indexes:
        response.set_cookie(
            COOKIE_NAME,
            make_token(indexes),
            max_age=COOKIE_AGE_S,
            path=settings.SESSION_COOKIE_PATH,
            domain=settings.SESSION_COOKIE_DOMAIN,
            secure=settings.SESSION_COOKIE_SECURE,
            httponly=True,
            samesite="Lax",
        )
        # The response now belongs to this visitor, so a cache must not serve it to others.
        patch_vary_headers(response, ("Cookie",))
    return response


def _signer() -> Signer:
    return Signer(salt="django_keyspace.middleware")

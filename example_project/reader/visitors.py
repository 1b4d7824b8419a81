"""Visitors and their recently read modules, stored in key-value models."""

import secrets
from datetime import timedelta

from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from django.utils.cache import patch_vary_headers

from django_keyspace import kv
from reader.middleware import View
from reader.models import TOKEN_LENGTH, VISITOR_TIMEOUT, Read, Visitor

RECENT_MAX = 8
COOKIE_NAME = "visitor"
COOKIE_AGE = timedelta(days=400)
"""The longest time that browsers allow. It restarts with each visit."""


def get_token(request: HttpRequest) -> str | None:
    """Return the visitor's token, or None for a new visitor. It has its own cookie, because bookmarks outlast a session."""
    if not hasattr(request, "visitor_token"):
        request.visitor_token = request.get_signed_cookie(COOKIE_NAME, default=None)
    return request.visitor_token


def get_or_create_token(request: HttpRequest) -> str:
    """Return the visitor's token. A new visitor gets one."""
    request.visitor_token = get_token(request) or secrets.token_hex(TOKEN_LENGTH // 2)
    return request.visitor_token


def remember_visitor(get_response: View) -> View:
    """Return a middleware that sets or renews the cookie with the token, for the pages that have used it."""

    def middleware(request: HttpRequest) -> HttpResponse:
        response = get_response(request)
        if not hasattr(request, "visitor_token"):
            return response
        patch_vary_headers(response, ["Cookie"])
        if request.visitor_token:
            response.set_signed_cookie(
                COOKIE_NAME, request.visitor_token, max_age=COOKIE_AGE, httponly=True, samesite="Lax"
            )
        return response

    return middleware


def record_visit(request: HttpRequest, reads: int = 0) -> Visitor:
    """Create or update the visitor, adding ``reads`` to their total."""
    now = timezone.now()
    token = get_or_create_token(request)
    visitor, is_new = Visitor.objects.get_or_create(token=token, defaults={"last_seen": now, "reads": reads})
    if not is_new:
        # F() adds atomically, so concurrent requests lose no count. The timeout restarts.
        visitor.reads, visitor.last_seen = kv.F("reads") + reads, now
        visitor.save(update_fields=["reads", "last_seen"], timeout=VISITOR_TIMEOUT)
    return visitor


def record_read(request: HttpRequest, name: str) -> None:
    """Add a module to the recently read list, and delete the oldest entries."""
    visitor = record_visit(request, reads=1)
    # force=True overwrites an earlier read of the same module.
    Read(visitor=visitor.token, module=name, read_at=timezone.now()).save(force=True, timeout=VISITOR_TIMEOUT)
    for old in _reads(visitor.token)[RECENT_MAX:]:
        old.delete()


def recently_read(request: HttpRequest) -> list[str]:
    """Return the modules that this visitor read last, the latest first: one range of an index, read backwards."""
    token = get_token(request)
    return list(_reads(token).values_list("module", flat=True)[:RECENT_MAX]) if token else []


def visitors_since(ago: timedelta) -> int:
    """Count the visitors seen within this period."""
    return int(Visitor.objects.filter(last_seen__gte=timezone.now() - ago).count())


def _reads(token: str) -> kv.QuerySet:
    return Read.objects.filter(visitor=token).order_by("-read_at")

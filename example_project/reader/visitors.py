"""Visitors and their recently read modules, stored in key-value models."""

from __future__ import annotations

import secrets
from datetime import timedelta

from django.http import HttpRequest
from django.utils import timezone

from django_keyspace import kv
from reader.models import TOKEN_LENGTH, VISITOR_TIMEOUT, Read, Visitor

RECENT_MAX = 8


def get_token(request: HttpRequest) -> str | None:
    """Return the visitor's token, or None if the session has none."""
    token: str | None = request.session.get("visitor")
    return token


def get_or_create_token(request: HttpRequest) -> str:
    """Return the visitor's token. A session that has none gets one."""
    token: str = request.session.setdefault("visitor", secrets.token_hex(TOKEN_LENGTH // 2))
    return token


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

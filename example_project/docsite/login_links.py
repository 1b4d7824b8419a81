"""One-time links that log a user in to the admin without a password."""

import secrets
from hashlib import sha256

from django.contrib import auth
from django.contrib.auth.models import User
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.views.decorators.http import require_GET

from django_keyspace.cache import get_cache


def create_link(user: User) -> str:
    """Return a path that logs the user in once, within a day."""
    token = secrets.token_hex(16)
    get_cache("records").set(token_key(token), user.pk, timeout=24 * 3600)
    return reverse("login-link", args=[token])


@require_GET
def log_in(request: HttpRequest, token: str) -> HttpResponse:
    """Log in with a link. If it is used or expired, the admin shows its login page."""
    user_id = get_cache("records").seize(token_key(token))
    if user := User.objects.filter(pk=user_id, is_active=True).first():
        auth.login(request, user)
    return redirect("admin:django_keyspace_store_changelist")


def token_key(token: str) -> str:
    """Return a token's key. It is hashed, because staff can list keys in the admin."""
    return f"login:{sha256(token.encode()).hexdigest()}"

"""The site's settings with Django's admin, whose users and history need a SQL database. ``manage.py`` uses them."""

import os
from hashlib import sha256
from pathlib import Path

from docsite import settings as site
from docsite.settings import *  # noqa: F403

INSTALLED_APPS = [
    *site.INSTALLED_APPS,
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages")),
    "docsite.apps.StaffConfig",
]
MIDDLEWARE = site.MIDDLEWARE + [
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
_PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [site.TEMPLATES[0] | {"OPTIONS": {"context_processors": _PROCESSORS}}]
# The admin's history names bookmarks by their ids, which mean other bookmarks in another store. So each store has its own
# SQL database.
_STORE_NAME = f"node-{sha256(site.NODE_URL.encode()).hexdigest()[:8]}" if site.NODE_URL else site.RECORDS_DIR.name
_SQLITE_FILE = Path(os.environ.get("DEMO_SQLITE") or site.RECORDS_DIR.parent / f"{_STORE_NAME}.sqlite3")
_SQLITE_FILE.parent.mkdir(parents=True, exist_ok=True)
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": _SQLITE_FILE}}

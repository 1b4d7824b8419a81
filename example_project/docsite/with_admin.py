"""The site's settings with Django's admin, whose users and history need a SQL database. ``manage.py`` uses them."""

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
site.RECORDS_DIR.parent.mkdir(parents=True, exist_ok=True)
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": site.RECORDS_DIR.parent / "admin.sqlite3"}}

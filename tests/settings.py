"""Django settings for the tests: one cache on an embedded store in a temporary folder of this process."""

import atexit
import os
import secrets
import shutil
import tempfile


def _temporary_folder() -> str:
    """Name a folder that is deleted when this process exits, but not when a forked child does.

    Whoever opens a cache makes it: tools that only read these settings and end without a farewell leave nothing behind.
    """
    folder = os.path.join(tempfile.gettempdir(), f"keyspace-tests-{secrets.token_hex(8)}")
    owner_pid = os.getpid()

    def remove() -> None:
        if os.getpid() == owner_pid:
            shutil.rmtree(folder, ignore_errors=True)

    atexit.register(remove)
    return folder


SECRET_KEY = "only for the tests of django-keyspace"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": ":memory:",
        "OPTIONS": {"init_command": "PRAGMA synchronous=off"},
        # Django never closes a database in memory. The end of a request would then use it in tests that may not.
        "TEST": {"NAME": _temporary_folder() + ".sqlite3"},
    }
}
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django_keyspace",
]
CACHES = {
    "default": {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": _temporary_folder(),
    },
}

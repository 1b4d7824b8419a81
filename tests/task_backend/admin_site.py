"""The settings of a site with the admin and a subclass of the backend. Its tests are in ``admin_cases.py``."""

import os

SECRET_KEY = "only for the tests of the admin"
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")),
    "django_keyspace",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
_PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": _PROCESSORS},
    }
]
ROOT_URLCONF = "tests.task_backend.admin_cases"
STATIC_URL = "/static/"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    "records": {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": f"{os.environ['SHOP_FOLDER']}/records"},
}
_SCHEDULES = {"new year": {"task": "tests.task_backend.shop.echo", "cron": "@yearly"}}
TASKS = {
    "default": {
        "BACKEND": "tests.task_backend.subclass.ShopBackend",
        "QUEUES": [],
        "OPTIONS": {"alias": "records", "schedules": _SCHEDULES},
    }
}

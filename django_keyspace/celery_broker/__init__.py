"""Celery's broker in a folder, on a node or on a cluster: a transport for kombu. See docs/howto/celery.md."""

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as error:
    raise ImportError("The broker needs Celery. Install it: pip install 'django-keyspace[celery]'") from error

import django_keyspace.backend  # noqa: F401 - before its submodules, or two importing threads can deadlock
from django_keyspace.celery_broker.channel import Channel as Channel
from django_keyspace.celery_broker.transport import Transport

__all__ = ["Transport"]

# "inspect conf" and "inspect report" parse the URL without CELERY_BROKER_TRANSPORT.
TRANSPORT_ALIASES.setdefault("cache", f"{__name__}:Transport")

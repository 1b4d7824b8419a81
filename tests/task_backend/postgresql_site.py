"""A site on PostgreSQL, whose transactions fail in ways that SQLite's cannot. It takes a port and a folder, and prints JSON."""

import contextlib
import json
import sys

import django
import psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import DatabaseError, IntegrityError, connection, transaction

_, port, folder = sys.argv
DATABASE = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": port, "CONN_MAX_AGE": None}
settings.configure(
    SECRET_KEY="only for this test",
    INSTALLED_APPS=["django_keyspace"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **DATABASE}},
    CACHES={"default": {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": folder}},
    TASKS={"default": {"BACKEND": "django_keyspace.task_backend.KeyspaceBackend", "OPTIONS": {"alias": "default"}}},
)
django.setup()

from django.tasks import task  # noqa: E402

from django_keyspace.task_backend import time_limit  # noqa: E402
from django_keyspace.task_backend.models import StoredTask  # noqa: E402


def execute(statement: str, *parameters: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)


@task
def welcome(name: str) -> None:
    execute("SELECT 1 / count(*) FROM member WHERE name = %s", name)


@task(priority=1)
@time_limit(0.5)
def hang_in_a_query(name: str) -> None:
    execute("SELECT pg_advisory_xact_lock(1), pg_sleep(300)")


def sign_up(name: str) -> None:
    execute("INSERT INTO member VALUES (%s)", name)
    welcome.enqueue(name)


def cut_connection() -> None:
    with psycopg.connect(host="127.0.0.1", port=port, user="postgres") as other:
        other.execute("SELECT pg_terminate_backend(%s, 60000)", [connection.connection.info.backend_pid])


execute("CREATE TABLE member (name text UNIQUE DEFERRABLE INITIALLY DEFERRED)")
with transaction.atomic():
    sign_up("committed")
    with contextlib.suppress(DatabaseError), transaction.atomic():
        sign_up("failed savepoint")
        execute("SELECT 1 / 0")
with transaction.atomic():
    sign_up("error caught without a savepoint")
    with contextlib.suppress(DatabaseError):
        execute("SELECT 1 / 0")
with contextlib.suppress(IntegrityError), transaction.atomic():
    sign_up("refused commit")
    execute("INSERT INTO member VALUES ('committed')")
with contextlib.suppress(DatabaseError), transaction.atomic():
    sign_up("cut before the commit")
    cut_connection()
    execute("SELECT 1")
with contextlib.suppress(DatabaseError), transaction.atomic():
    sign_up("cut during the commit")
    cut_connection()
hang_in_a_query.enqueue("hung")
call_command("keyspace_worker", "--batch", verbosity=0)
# This raises if the server goes on with the hung query, which then keeps its lock.
execute("SET lock_timeout = '20s'")
execute("SELECT pg_advisory_xact_lock(1)")
statuses = {
    json.loads(stored.args)[0]: "held" if stored.is_held else stored.status for stored in StoredTask.objects.all()
}
print(json.dumps(statuses))

"""Sets up the admin for ``manage.py demo``. Import this module only if the admin is installed."""

from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.core.management import call_command
from docsite.login_links import create_link


def prepare_admin() -> str:
    """Create the admin's tables and a superuser without a password. Return the path of a login link."""
    call_command("migrate", verbosity=0)
    defaults = {"is_staff": True, "is_superuser": True, "password": make_password(None)}
    user, _ = User.objects.get_or_create(username="keyspace-demo", defaults=defaults)
    return create_link(user)

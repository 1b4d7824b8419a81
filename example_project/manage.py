#!/usr/bin/env python3
"""Django's command line for the example site of django-keyspace."""

import os
import sys
from importlib.util import find_spec


def main() -> None:
    """Run the management command that the arguments name."""
    with_admin = find_spec("_sqlite3") is not None  # some builds of Python lack SQLite
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "docsite.with_admin" if with_admin else "docsite.settings")
    try:
        from django.core.management import execute_from_command_line

        import django_keyspace  # noqa: F401 - the settings name it; without it Django's error is a long traceback
    except ImportError as error:
        raise SystemExit(
            f"{error}. Run this command with .venv/bin/python, which scripts/demo creates, or install the project "
            'into your own virtual environment: pip install -e ".[search]"'
        ) from error
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    main()

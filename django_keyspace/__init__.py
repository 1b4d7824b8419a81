"""django-keyspace: a cache backend and key-value database for Django that needs no other server."""

from __future__ import annotations

import sys
from importlib import import_module

from django_keyspace.former_names import FormerNames

__version__ = "0.3.0"

sys.meta_path.append(FormerNames())
# Imported by name, so that modules which import the version do not depend on it. The hooks load nothing until tests
# run.
import_module("django_keyspace.testing.hooks").install()

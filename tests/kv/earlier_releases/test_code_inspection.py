"""A lazy import does not change what a field's ``to_python`` is taken to do."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from django_keyspace.kv.earlier_releases.code_inspection import only_parses


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
@pytest.mark.parametrize(
    ("statement", "function", "expected"),
    [
        ("import re", "re.escape", True),
        ("import urllib.parse as urls", "urls.quote", True),
        ("from django.utils.text import slugify", "slugify", True),
        ("import pickle", "pickle.loads", False),
        ("from pickle import loads", "loads", False),
        ("import no_such_module", "no_such_module.tidy", False),
    ],
)
def test_a_lazy_import_counts_as_what_it_imports(statement: str, function: str, expected: bool) -> None:
    names: dict[str, Any] = {"__name__": "shop"}
    exec(f"lazy {statement}\nclass Field:\n    def to_python(self, value): return {function}(value)", names)
    field = names["Field"]()
    assert only_parses(field.to_python, field) is expected

"""The stored form of arguments and return values."""

import json

from django.utils.json import normalize_json


def to_json(value: object) -> str:
    """Return a value as JSON text, by the rules of ``django.tasks``. Raises TypeError or ValueError if it has none."""
    return json.dumps(normalize_json(value), separators=(",", ":"))

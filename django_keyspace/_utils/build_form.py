"""Detects whether the package runs as pure Python or was compiled by mypyc."""

from __future__ import annotations

from importlib.machinery import EXTENSION_SUFFIXES
from typing import Final

IS_COMPILED: Final[bool] = __file__.endswith(tuple(EXTENSION_SUFFIXES))
"""This module is compiled whenever others are."""
BUILD_FORM: Final[str] = "compiled" if IS_COMPILED else "pure Python"
"""The form's name in reports."""

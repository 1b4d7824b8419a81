"""Tells a ``pytest`` that was started in this folder where the site's tests are."""

from pathlib import Path

if Path.cwd().is_relative_to(Path(__file__).resolve().parent):
    raise SystemExit(
        "The site's tests are in tests/example. To install their tools and run them: ../scripts/test tests/example"
    )

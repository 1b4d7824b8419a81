"""Builds the documentation as a site from the same pages: scripts/docs."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from sphinx.ext.napoleon import Config, GoogleDocstring

import django_keyspace

sys.path.insert(0, str(Path(__file__).parent))
settings.configure(INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "django_keyspace"])
django.setup()

project = "django-keyspace"
author = "django-keyspace contributors"
release = version = django_keyspace.__version__

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**.md", "benchmarks/README.md", "example_project/README.md"]
# Sphinx searches all other folders, and follows links. In the environment, Wine links a drive to the root of the filesystem.
exclude_patterns = [".*", "**/dosdevices"]
source_suffix = {".md": "markdown"}
myst_heading_anchors = 4
add_module_names = False
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = "django-keyspace"
html_copy_source = False
html_static_path = ["_static"]
html_css_files = ["tables.css", "reference.css"]
html_js_files = ["tables.js"]
highlight_language = "text"  # of blocks that name none: what a terminal shows


# The pages whose tables of pages make the contents, and the heading of each table.
CONTENTS = {"docs/index": "## All pages", "docs/internals/design": "## Pages on one topic"}


def add_contents(app: Any, docname: str, source: list[str]) -> None:
    """Make the sidebar from tables of pages: a bold row is a caption, and each link in the first column a page."""
    if docname not in CONTENTS:
        return
    table = source[0].partition(f"\n{CONTENTS[docname]}\n")[2].partition("\n## ")[0]
    groups: dict[str, list[str]] = {}
    caption = ""
    for row in re.findall(r"^\| (.+?) \|", table, flags=re.MULTILINE):
        if bold := re.fullmatch(r"\*\*(.+)\*\*", row):
            caption = f":caption: {bold[1]}\n"
        for title, target in re.findall(r"\[([^]]+)\]\((\S+\.md)\)", row):
            groups.setdefault(caption, []).append(f"{title} <{target[:-3]}>")
    for caption, pages in groups.items():
        source[0] += f"\n```{{toctree}}\n:hidden:\n{caption}\n" + "\n".join(pages) + "\n```\n"


def add_reference(app: Any, docname: str, source: list[str]) -> None:
    """Generate the pages of the API reference."""
    import api_reference

    folder, _, name = docname.rpartition("/")
    if folder == "docs/reference":
        style = Config(napoleon_use_ivar=True, napoleon_use_rtype=False)
        source[0] = api_reference.expanded(name, source[0], lambda text: str(GoogleDocstring(text, style)))
        app.env.note_reread()  # the code may have changed although the page's file has not


def setup(app: Any) -> None:
    """Called by Sphinx."""
    app.connect("source-read", add_contents)
    app.connect("source-read", add_reference)

"""Builds the documentation as a site from the same pages: scripts/docs."""

import re
from pathlib import Path
from typing import Any

from docutils import nodes

import django_keyspace

project = "django-keyspace"
author = "django-keyspace contributors"
release = version = django_keyspace.__version__

extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["*.md", "docs/**.md", "benchmarks/*.md", "example_project/README.md"]
# Sphinx searches all other folders, and follows links. In the environment, Wine links a drive to the root of the filesystem.
exclude_patterns = [".*", "**/dosdevices"]
source_suffix = {".md": "markdown"}
myst_heading_anchors = 4

html_theme = "furo"
html_title = "django-keyspace"
html_copy_source = False
html_static_path = ["_static"]
html_css_files = ["tables.css", "reference.css"]
html_js_files = ["tables.js"]
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))
highlight_language = "text"  # of blocks that name none: what a terminal shows


# The pages whose tables of pages make the contents, and the heading of each table.
CONTENTS = {"docs/index": "## All pages", "docs/internals/design": "## Pages on one topic"}


def add_contents(app: Any, docname: str, source: list[str]) -> None:
    """Make the sidebar from tables of pages: a bold row is a caption, and each link in the first column a page."""
    if docname not in CONTENTS:
        return
    before, _, after = source[0].partition(f"\n{CONTENTS[docname]}\n")
    table = after.partition("\n## ")[0]
    if docname == root_doc:
        # The table ends the page. Readers of the repository need it, but on the site it would repeat the sidebar.
        source[0] = before
    groups: dict[str, list[str]] = {}
    caption = ""
    for row in re.findall(r"^\| (.+?) \|", table, flags=re.MULTILINE):
        if bold := re.fullmatch(r"\*\*(.+)\*\*", row):
            caption = f":caption: {bold[1]}\n"
        for title, target in re.findall(r"\[([^]]+)\]\((\S+\.md)\)", row):
            groups.setdefault(caption, []).append(f"{title} <{target[:-3]}>")
    for caption, pages in groups.items():
        source[0] += f"\n```{{toctree}}\n:hidden:\n{caption}\n" + "\n".join(pages) + "\n```\n"


def mark_warnings(app: Any, tree: nodes.document) -> None:
    """Show each quotation that begins with a bold "Warning:" as a warning."""
    for quote in list(tree.findall(nodes.block_quote)):
        label = quote.next_node(nodes.strong)
        if label is not None and quote.astext().startswith("Warning:"):
            label.parent.remove(label)
            quote.replace_self(nodes.warning("", *quote.children))


def write_start_page(app: Any, error: Exception | None) -> None:
    """Lead from the root of the site to its contents."""
    if error is None:
        target = f"{root_doc}.html"
        page = f'<meta http-equiv="refresh" content="0; url={target}"><a href="{target}">Documentation</a>'
        (app.outdir / "index.html").write_text(f"<!doctype html><title>{project}</title>{page}\n", encoding="utf-8")


def setup(app: Any) -> None:
    """Called by Sphinx."""
    app.connect("source-read", add_contents)
    app.connect("doctree-read", mark_warnings)
    app.connect("build-finished", write_start_page)

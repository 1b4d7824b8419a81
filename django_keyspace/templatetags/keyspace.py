"""``{% load keyspace %}``"""

import logging
from collections.abc import Callable
from typing import Any

from django import template
from django.template.base import Parser, Token

import django_keyspace.backend  # noqa: F401 - before its submodules, or two importing threads can deadlock
from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.methods import tagger
from django_keyspace.backend.per_request.serving import follow_requests
from django_keyspace.backend.tagging import computations
from django_keyspace.backend.tagging.names import template_tags

register = template.Library()


_log = RateLimitedLog(logging.getLogger("django_keyspace.backend"))


@register.simple_tag(takes_context=True)
def depends_on(context: template.Context, *tags: Any) -> str:
    """``{% depends_on product "prices" %}`` tags the enclosing cached fragments and page."""
    tagger.depends_on(*template_tags(tags))
    if hasattr(context, "request") and all(
        computation.fragment is not None for computation in computations.enclosing()
    ):
        message = "{% depends_on %} cannot tag pages: put 'django_keyspace.tags.TagMiddleware' first in MIDDLEWARE."
        _log.log(logging.WARNING, (), message)
    return ""


_compile_simple_tag: Callable[[Parser, Token], template.Node] = register.tags["depends_on"]


@register.tag("depends_on")
def _compile(parser: Parser, token: Token) -> template.Node:
    computations.note_use()  # an enclosing fragment reads its start before the tag is rendered
    follow_requests()
    return _compile_simple_tag(parser, token)

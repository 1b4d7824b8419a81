"""The result of ``set`` for a ``TemplateResponse``.

Django's ``CacheMiddleware`` stores one with ``add_post_render_callback(lambda response: cache.set(...))``. Any result of such
a callback but None replaces the response.
"""

from __future__ import annotations

from typing import cast


def set_result(stored: bool, value: object, is_conditional: bool = False) -> bool:
    """Return whether a value was stored, or None for a ``TemplateResponse`` that was set unconditionally."""
    is_page = not is_conditional and hasattr(type(value), "add_post_render_callback")
    return cast("bool", None) if is_page else stored

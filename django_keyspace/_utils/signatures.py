"""Reads the signatures of a site's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Like ``inspect.signature``, but an annotation may name something that is not defined."""
    return inspect.signature(function, annotation_format=Format.STRING)

"""Reads the signatures of users' functions, also if their annotations cannot be evaluated."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def read_signature(fn: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but returns annotations as strings if they use an undefined name.

    Annotations can use undefined names without quotes, such as forward references or names
    imported only for type checkers. `inspect.signature` raises NameError for such a function.
    """
    try:
        return inspect.signature(fn, follow_wrapped=follow_wrapped)
    except NameError:
        return inspect.signature(fn, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)


def return_hint(fn: Callable[..., Any]) -> Any:
    """Returns a function's return annotation, which may be a string, or Signature.empty."""
    try:
        # Read the annotations directly, which is much faster than building a signature.
        return fn.__annotations__.get("return", inspect.Signature.empty)
    except NameError:
        return read_signature(fn).return_annotation

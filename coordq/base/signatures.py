"""Reads the signatures of users' functions, in the same way in every version of Python."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def read_signature(fn: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns a function's signature. Its hints are text if one of them has an unknown name.

    Since Python 3.14, a hint needs no quotes to name what is defined further down, or imported
    only for type checkers. `inspect.signature` raises NameError for such a function.
    """
    try:
        return inspect.signature(fn, follow_wrapped=follow_wrapped)
    except NameError:
        if sys.version_info >= (3, 14):
            from annotationlib import Format

            return inspect.signature(
                fn, follow_wrapped=follow_wrapped, annotation_format=Format.STRING
            )
        raise


def return_hint(fn: Callable[..., Any]) -> Any:
    """Returns the hint of a function's result, which may be text; Signature.empty without one."""
    try:
        return fn.__annotations__.get("return", inspect.Signature.empty)  # much faster
    except NameError:
        return read_signature(fn).return_annotation

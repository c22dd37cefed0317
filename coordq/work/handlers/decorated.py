"""Unwraps a decorated handler, to find the function that the user wrote."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

from coordq.base.signatures import read_signature

_LAYERS_MAX: Final = 100
"""The maximum number of decorators to unwrap.

Without a limit, unwrapping a mock would never end, since it has `__wrapped__` at every depth.
"""
_VARIADIC: Final = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS


def layers_of(fn: Any) -> list[Any]:
    """Returns `fn` and each callable that it wraps, from the outermost to the original function."""
    layers = [fn]
    while len(layers) < _LAYERS_MAX and (inner := _wrapped_by(layers[-1])) is not None:
        layers.append(inner)
    return layers


def original_of(fn: Any) -> Any:
    """Returns the innermost function, which is `fn` itself if it has no decorator."""
    return next(filter(inspect.isfunction, reversed(layers_of(fn))), fn)


def named_layer(fn: Any) -> Any:
    """Returns the outermost wrapper that has the function's name, or else the function itself."""
    named = fn
    for layer, inner in pairwise(layers_of(fn)):
        if not hasattr(layer, "__wrapped__") or not hasattr(layer, "__name__"):
            named = inner
    return named


def is_anonymous_wrapper(fn: Any) -> bool:
    """Returns whether `fn` is the wrapper of a decorator that does not use `functools.wraps`."""
    return bool(_enclosed_functions(fn))


def signature_of(fn: Callable[..., Any]) -> inspect.Signature:
    """Returns the parameters with which a decorated function is called.

    The parameters come from the outermost wrapper or function that does not just pass on `*args` or
    `**kwargs`.
    """
    *wrappers, original = layers_of(fn)
    for wrapper in wrappers:
        names_all = inspect.isfunction(wrapper) and not wrapper.__code__.co_flags & _VARIADIC
        if names_all or hasattr(wrapper, "__signature__"):
            return read_signature(wrapper, follow_wrapped=False)
    return read_signature(original)


def takes_keywords(fn: Callable[..., Any]) -> bool:
    """Returns whether keyword arguments can pass through all of `fn`'s decorators.

    They cannot pass through a wrapper that has `*args` but no `**kwargs`.
    """
    wrappers = filter(inspect.isfunction, layers_of(fn)[:-1])
    return all(wrapper.__code__.co_flags & _VARIADIC != inspect.CO_VARARGS for wrapper in wrappers)


def _wrapped_by(layer: Any) -> Any:
    if hasattr(layer, "__wrapped__"):
        return layer.__wrapped__
    enclosed = _enclosed_functions(layer)
    return enclosed[0] if len(enclosed) == 1 else None


def _enclosed_functions(fn: Any) -> list[Any]:
    """Returns the functions that a nested `def wrapper(*args, **kwargs)` may be wrapping."""
    if not inspect.isfunction(fn) or hasattr(fn, "__wrapped__"):
        return []
    code = fn.__code__
    has_named_parameters = code.co_argcount or code.co_kwonlyargcount
    was_renamed = fn.__name__ != code.co_name
    if has_named_parameters or was_renamed or code.co_flags & _VARIADIC != _VARIADIC:
        return []
    values = []
    for cell in fn.__closure__ or ():
        with suppress(ValueError):  # A closure variable that is not assigned yet raises ValueError.
            values.append(cell.cell_contents)
    return [value for value in values if _may_be_wrapped(value, fn)]


def _may_be_wrapped(value: Any, wrapper: Any) -> bool:
    if not inspect.isfunction(value):
        return callable(value) and "__wrapped__" in getattr(value, "__dict__", ())
    if value is wrapper or value.__name__ == "<lambda>":
        return False
    # A decorator may define helper functions next to its wrapper. Do not mistake such a helper for
    # the wrapped function. But if `value` has the same code as the wrapper, the decorator was
    # applied twice, so `value` may well be wrapped.
    is_neighbour = _scope_of(value) == _scope_of(wrapper)
    return not is_neighbour or value.__code__ is wrapper.__code__


def _scope_of(fn: Any) -> str:
    return str(fn.__qualname__.rpartition(".")[0])

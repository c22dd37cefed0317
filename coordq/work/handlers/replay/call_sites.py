"""Tells whether a call is made in a block that cleans up.

`sys.exception()` shows that while an error passes through a `finally` block. But Python leaves no
trace if the `try` has ended normally, so then the call is looked up in the source. That happens
only when a step is about to be refused, or has been interrupted. Without the source, or if a deploy
has replaced it, the answer is no.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import linecache
import traceback
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from types import CodeType
from typing import Final

from coordq.work.tasks.stored_error import is_own_frame

CallSite = tuple[CodeType, int]
"""A function, and the offset of the instruction at which it is."""
_CANCEL_ERRORS: Final = ("CancelledError", "BaseException")


class CallSites:
    """The places in the code that have led to the caller. Creating it is cheap.

    Args:
        awaited_by: An asyncio task that may have started the caller's, as with `asyncio.shield`.
    """

    def __init__(self, awaited_by: object = None) -> None:
        self._own: list[CallSite] = []
        frame = inspect.currentframe()
        # The frames beyond the event loop belong to the worker.
        while frame is not None and frame.f_code is not asyncio.Handle._run.__code__:  # noqa: SLF001
            if not is_own_frame(frame):
                self._own.append((frame.f_code, frame.f_lasti))
            frame = frame.f_back
        self._awaiting: list[CallSite] = []
        waiting: object = awaited_by.get_coro() if isinstance(awaited_by, asyncio.Task) else None
        while frame := getattr(waiting, "cr_frame", None):
            if not is_own_frame(frame) and frame.f_globals.get("__package__") != "asyncio":
                self._awaiting.append((frame.f_code, frame.f_lasti))
            waiting = getattr(waiting, "cr_await", None)

    def clean_up(self) -> bool:
        """Returns whether one is in `finally`, `except CancelledError` or the exit of a `with`."""
        if any(_is_exit_method(code) for code, _ in self._own):
            return True
        return any(_is_in_clean_up_block(*site) for site in self._own + self._awaiting)


def may_catch_cancel(error: BaseException, ctx: object) -> bool:
    """Returns whether an error has left a function that has `ctx` and mentions CancelledError.

    A wait passes `except CancelledError` without a trace. A wrong yes only costs one more run.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        is_candidate = "CancelledError" in frame.f_code.co_names and not is_own_frame(frame)
        if is_candidate and any(value is ctx for value in frame.f_locals.values()):
            return True
    return False


def _is_exit_method(code: CodeType) -> bool:
    # The code after the `yield` of a @contextmanager cleans up only if it has a `finally`.
    is_of_generator = "GeneratorContextManager" in code.co_qualname
    return code.co_name in {"__exit__", "__aexit__"} and not is_of_generator


def _is_in_clean_up_block(code: CodeType, offset: int) -> bool:
    # Each instruction takes two bytes.
    _, end_line, _, end_column = next(islice(code.co_positions(), max(0, offset) // 2, None))
    return (end_line, end_column) in _ends_of_clean_up_calls(code.co_filename)


@lru_cache(maxsize=256)
def _ends_of_clean_up_calls(filename: str) -> frozenset[tuple[int | None, int | None]]:
    """Returns the lines and columns at which the calls in a file's clean-up blocks end."""
    source = "".join(linecache.getlines(filename))
    if not any(word in source for word in ("finally", *_CANCEL_ERRORS)):
        return frozenset()
    try:
        tree = _parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return frozenset()
    return frozenset(
        (node.end_lineno, node.end_col_offset)
        for statement in _clean_up_statements(tree)
        for node in ast.walk(statement)
        if isinstance(node, ast.Call | ast.Await)
    )


def _parse(source: str) -> ast.Module:
    # Python 3.11 can fail like this while another thread parses, as it does for a traceback.
    with suppress(SystemError):
        return ast.parse(source)
    return ast.parse(source)


def _clean_up_statements(tree: ast.AST) -> Iterable[ast.stmt]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Try | ast.TryStar):
            yield from node.finalbody
        elif isinstance(node, ast.ExceptHandler) and node.type is not None:
            caught = ast.unparse(node.type)
            if any(name in caught for name in _CANCEL_ERRORS):
                yield from node.body

"""Expecting errors by their code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

import pytest

from coordq.errors import CoordqError, from_code, is_error


def raises_code(
    *kinds: str | type[Exception], match: str | None = None
) -> AbstractContextManager[pytest.ExceptionInfo[CoordqError], bool]:
    """Like `pytest.raises`: expects an error with one of these codes, or of one of the classes."""
    # The type tells mypy that the code after a block that always raises is reached.
    return cast("AbstractContextManager[Any, bool]", _expect(kinds, match))


@contextmanager
def _expect(
    kinds: tuple[str | type[Exception], ...], match: str | None
) -> Iterator[pytest.ExceptionInfo[CoordqError]]:
    __tracebackhide__ = True
    with pytest.raises(CoordqError, match=match) as caught:
        yield caught
    error = caught.value
    assert is_error(error, *kinds), f"expected {kinds}, but got {error.code}: {error}"
    assert isinstance(error, type(from_code(error.code, "")))

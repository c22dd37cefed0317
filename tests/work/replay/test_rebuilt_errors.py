"""A handler gets a copy of a step's error, which is rebuilt without running stored names."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from http import HTTPStatus
from typing import Any

import httpx
import pydantic
import pytest

from coordq.errors import QueueFull
from coordq.work.replay.errors.stored_exceptions import dump_exception, load_exception


@dataclass(frozen=True)
class Declined(Exception):
    """Has a constructor with arguments, and refuses assignments."""

    amount: Decimal
    status: HTTPStatus


class Locked(Exception):
    """Has a message that needs an attribute which cannot be stored."""

    def __init__(self) -> None:
        self.lock = threading.Lock()

    def __str__(self) -> str:
        return f"locked: {self.lock.locked()}"


class Slotted(Exception):
    """Has an attribute that is not in its `__dict__`."""

    __slots__ = ("hint",)

    def __init__(self) -> None:
        self.hint = None


class Shop:
    """Has an error that is no attribute of its module."""

    class Closed(Exception):
        """The error."""


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (KeyError(("a", 1)), ["args"]),
        (FileNotFoundError(2, "No such file", "a.txt"), ["errno", "filename"]),
        (UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"), ["object", "start"]),
        (json.JSONDecodeError("bad", "{", 1), ["pos", "doc"]),
        (subprocess.CalledProcessError(3, ["ls"], b"out"), ["returncode", "stdout"]),
        (Declined(Decimal("1.10"), HTTPStatus.PAYMENT_REQUIRED), ["amount", "status"]),
        (QueueFull("full", retry_after=1), ["code", "facts", "retry_after"]),
        (ExceptionGroup("two", [KeyError(1), OSError("x")]), ["exceptions"]),
        (ValueError("\ud800"), ["args"]),
        (Locked(), []),
        (TimeoutError(timedelta(seconds=90), KeyError("inner")), ["args"]),
        (Slotted(), ["hint"]),
        (Shop.Closed(), []),
    ],
    ids=lambda value: type(value).__name__,
)
def test_class_message_and_attributes_survive(error: Exception, attributes: list[str]) -> None:
    """These are what an `except` block looks at."""
    copy = load_exception(dump_exception(error))

    assert isinstance(copy, type(error))
    assert str(copy) == str(error)
    for name in attributes:
        assert repr(getattr(copy, name)) == repr(getattr(error, name))


def test_a_validation_error_keeps_its_details_also_as_a_cause() -> None:
    """Handlers show them to the model."""
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(list[int]).validate_python([1, "x"])
    error = RuntimeError()
    error.__cause__ = raised.value

    cause = load_exception(dump_exception(error)).__cause__

    assert isinstance(cause, pydantic.ValidationError)
    assert cause.errors() == raised.value.errors(include_url=False)


@pytest.mark.parametrize("name", ["tabnanny:NannyNag", "os:system", "builtins:SystemExit"])
def test_a_stored_name_is_neither_imported_nor_called(name: str) -> None:
    """The next of the error's classes is taken instead."""
    body = dump_exception(KeyError("true")).replace(b"builtins:KeyError", name.encode())

    assert type(load_exception(body)).__name__ == "LookupError"
    assert "tabnanny" not in sys.modules


def copy_of(error: Exception) -> Any:
    return load_exception(dump_exception(error))


def test_an_http_error_keeps_its_response_but_no_credentials() -> None:
    """Handlers look at the status, and whoever may read the task can read its journal."""
    request = httpx.Request("POST", "https://ann:hunter2@shop.test/pay?key=hunter2")
    headers = {"Retry-After": "7", "Set-Cookie": "session=hunter2"}
    response = httpx.Response(429, headers=headers, text="slow down", request=request)
    error = httpx.HTTPStatusError("refused", request=request, response=response)

    copy = copy_of(error)

    assert (copy.request.method, copy.request.url) == ("POST", "https://shop.test/pay")
    assert (copy.response.status_code, copy.response.text) == (429, "slow down")
    assert copy.response.headers["retry-after"] == "7"
    assert b"hunter2" not in dump_exception(error)


def test_a_stored_request_cannot_name_another_module() -> None:
    """Whoever can write to Redis must not choose what the worker calls."""
    body = dump_exception(OSError(httpx.Request("GET", "https://shop.test")))

    assert load_exception(body.replace(b'"httpx"', b'"json"')).args == (None,)


def test_what_has_no_bound_is_left_out() -> None:
    """That is a large attribute, and errors inside errors that lead back to themselves."""
    error: Any = OSError()
    error.small, error.large = "x" * 60_000, "x" * 70_000
    assert [hasattr(copy_of(error), name) for name in ("small", "large")] == [True, False]

    circular: Any = KeyError()
    circular.__cause__ = circular.last_error = circular
    innermost = copy_of(circular).last_error.last_error.last_error.last_error
    assert innermost.__cause__ is None
    assert not hasattr(innermost, "last_error")


def test_a_class_is_told_from_its_base_of_the_same_name() -> None:
    """Some libraries derive such classes, and an `except` may name either."""
    namesake = type("Slotted", (Slotted,), {"__module__": __name__})

    assert type(copy_of(namesake())) is namesake

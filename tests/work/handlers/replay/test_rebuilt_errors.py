"""A handler gets a copy of a step's error, which is rebuilt without running stored names."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus

import pydantic
import pytest

from coordq.errors import QueueFull
from coordq.work.handlers.replay.stored_exceptions import dump_exception, load_exception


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

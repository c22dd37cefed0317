"""The catalog's copy of a schema agrees with the worker, or leaves the decision to it."""

import dataclasses
import datetime as dt
import enum
import json
import re
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field

from coordq import Agent
from coordq.errors import InvalidArguments
from coordq.work.handlers.catalog_entry import describe_handler
from coordq.work.tasks.catalog.validation import ArgumentValidator
from coordq.work.values.ambiguous_values import HEADER

pytestmark = pytest.mark.integration


class _Tree(BaseModel):
    x: int = Field(alias="X", gt=0)
    children: list[_Tree] = []


class _Converting(BaseModel):
    model_config = ConfigDict(coerce_numbers_to_str=True, str_strip_whitespace=True, extra="forbid")
    x: str = Field(max_length=1)


class _Strict(BaseModel):
    model_config = ConfigDict(strict=True)
    x: int | dt.date | set[int]


class _FromNumber(BaseModel):
    x: int

    @pydantic.model_validator(mode="before")
    @classmethod
    def wrap(cls, value: Any) -> Any:
        return value if isinstance(value, dict) else {"x": value}


class _Cat(BaseModel):
    x: Literal["a"]


class _Dog(BaseModel):
    x: Literal["b"]


@dataclasses.dataclass(frozen=True)
class _Spot:
    x: int
    y: int = 0


class _Couple(NamedTuple):
    x: int
    y: int


class _Letter(enum.Enum):
    A = "a"


class _Level(enum.IntEnum):
    ONE = 1


class _OwnInit(BaseModel):
    x: int

    def __init__(self, **_: Any) -> None:
        super().__init__(x=1)


class _AnyLetter(enum.Enum):
    A = "a"

    @classmethod
    def _missing_(cls, _value: object) -> Any:
        return cls.A


@dataclasses.dataclass
class _Derived:
    x: int
    y: int = dataclasses.field(init=False)


EXACT: list[Any] = [
    *(int, float, bool, str, list[int], dict[str, int], int | None, dict[int, str], set[int]),
    *(tuple[int, ...], tuple[int, str], Sequence[int], Literal["a", 1], _Letter, Path, bytes),
    *(dt.date, dt.datetime, dt.timedelta, Decimal, UUID, pydantic.SecretStr, _Level),
    *(_Tree, list[_Tree], _Converting, _Strict, _Spot, frozenset[_Spot], pydantic.HttpUrl),
    Annotated[_Cat | _Dog, Field(discriminator="x")],
    Annotated[str, Field(pattern="^a")],
    Annotated[int, AfterValidator(abs)],
    Annotated[int, pydantic.Tag("number")] | Annotated[list[int], pydantic.Tag("list")],
    *(Annotated[float, Field(gt=1.25)], Literal["a"] | None, _Derived),
]
LENIENT: list[Any] = [
    *(_FromNumber, _Couple, pydantic.RootModel[list[int]], pydantic.Json[int]),
    Annotated[int, BeforeValidator(lambda value: len(str(value)))],
    Annotated[str, Field(pattern=re.compile("^(?=A)", re.IGNORECASE))],
    Annotated[dt.date, Field(gt=dt.date(2000, 1, 1))],
    list[pydantic.OnErrorOmit[int]],
    Annotated[int, pydantic.WrapValidator(lambda _value, _handler: 1)],
    *(_OwnInit, _AnyLetter, enum.Flag("Rights", ["READ", "WRITE"]), Literal[_Level.ONE]),
]
SCALARS = [
    None,
    True,
    0,
    1,
    1.0,
    1.5,
    "1",
    "a",
    " b ",
    "YQ==",
    "2026-01-02",
    "0" * 32,
    "http://a.b",
]
VALUES: list[Any] = [
    *SCALARS,
    *([], [1, 1], [1, "a"], {}, {"1": "a"}, {"X": 1}, {"x": 1, "z": 1}, [{"x": 1}], {"x": [1]}),
    *({"x": value} for value in SCALARS),
    {"x": 1, "children": [{"x": 0}]},
]


def decisions(hint: Any) -> tuple[set[str], set[str]]:
    """Returns the values that a worker accepts, and those that the catalog accepts."""

    def job(value: Any) -> None: ...

    job.__annotations__["value"] = hint
    handler = Agent("a").task(job).handler
    copy = ArgumentValidator("job", json.loads(describe_handler(handler).schemas)["validator"])
    assert copy.find_error(b"{}", (), None), "the copy checks nothing"
    by_worker, by_catalog = set(), set()
    for value in VALUES:
        args = json.dumps({"value": value})
        if copy.find_error(args.encode(), (), None) is None:
            by_catalog.add(args)
        try:
            handler.bind_json(args.encode())
        except InvalidArguments:
            continue
        by_worker.add(args)
    return by_worker, by_catalog


@pytest.mark.parametrize("index", range(len(EXACT)))
def test_common_hints_are_checked_as_in_the_worker(index: int) -> None:
    """Including what pydantic converts, such as "1" for an int."""
    by_worker, by_catalog = decisions(EXACT[index])

    assert by_worker
    assert by_catalog == by_worker, EXACT[index]


@pytest.mark.parametrize("index", range(len(LENIENT)))
def test_nothing_is_refused_that_the_worker_accepts(index: int) -> None:
    """These hints need Python code."""
    by_worker, by_catalog = decisions(LENIENT[index])

    assert by_worker
    assert by_catalog >= by_worker, LENIENT[index]


def test_a_default_url_with_a_password_is_not_published() -> None:
    """Such defaults often come from the environment, under an ordinary name."""

    def load(
        database: str = "postgres://app:hunter2@db/shop", page: str = "https://a.org/@b"
    ) -> None: ...

    schemas = describe_handler(Agent("a").task(load).handler).schemas

    assert "hunter2" not in schemas
    assert "https://a.org/@b" in schemas


def validator_of(function: Any) -> ArgumentValidator:
    """The check that a client makes for this handler."""
    schemas = describe_handler(Agent("a").task(function).handler).schemas
    return ArgumentValidator("job", json.loads(schemas)["validator"])


def _closed(text: str) -> None: ...
def _open(text: str, **others: dt.date) -> None: ...


@pytest.mark.parametrize(
    ("function", "args", "deferred", "problem"),
    [
        (_closed, b"{}", [], "required"),
        (_closed, b"{}", ["text"], ""),
        (_closed, b"{}", ["*"], ""),
        (_closed, b"{}", ["text", "txet"], "no such parameter"),
        (_open, b"{}", ["text", "day"], ""),
        (_open, b'{"text":"","day":"2026-01-02"}', [], ""),
        (_open, b'{"text":"","day":"soon"}', [], "valid date"),
    ],
)
def test_a_parameter_may_get_its_value_later(
    function: Any, args: bytes, deferred: list[str], problem: str
) -> None:
    """As an input in a flow does. It must still be one that the handler takes."""
    error = validator_of(function).find_error(args, deferred, None)

    assert problem in str(error) if problem else error is None


@pytest.mark.parametrize(
    ("headers", "is_accepted"),
    [({HEADER: '{"text":{}}'}, True), ({"a": "b"}, False), (None, False)],
)
def test_a_number_is_text_only_if_its_header_says_so(
    headers: dict[str, str] | None, *, is_accepted: bool
) -> None:
    """The command line sends that header, and the worker follows it too."""
    error = validator_of(_closed).find_error(b'{"text":7}', (), headers)

    assert (error is None) is is_accepted

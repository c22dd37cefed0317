"""Every typed value arrives equal, or is refused where it is written."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from pathlib import Path
from threading import Lock
from types import MappingProxyType
from typing import Annotated, Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AfterValidator, AliasPath, BaseModel, Field, SecretStr, create_model
from typing_extensions import TypedDict

from coordq.errors import InvalidArguments, InvalidInput, is_error
from coordq.fleet.bus import model as bu_model
from coordq.work.handlers.signature import Signature
from coordq.work.replay.checkpoints import dump_checkpoint
from coordq.work.values.payload import dump_args
from coordq.work.values.text_values import TextConverter
from coordq.work.values.type_codec import first_line, short_repr
from tests.forms import by_form
from tests.raising import raises_code

Color = Enum("Color", {"RED": "red", "BLUE": 2})
Rights = Flag("Rights", ["READ", "WRITE"])
Doubled = Annotated[int, AfterValidator(lambda number: number * 2)]


class Animal(BaseModel):
    """Has a subclass, and a private attribute."""

    name: str = ""
    _seen: int = 0


class Dog(Animal):
    """Has a field that its base lacks."""

    tricks: int = 0


class Square(BaseModel, extra="forbid"):
    """Cannot read its own computed field."""

    side: int

    @pydantic.computed_field
    def area(self) -> int:
        return self.side**2


class Counted(BaseModel):
    """Changes itself whenever it is validated."""

    times: int = 0

    @pydantic.model_validator(mode="after")
    def count(self) -> Counted:
        self.times += 1
        return self


@dataclass
class Line:
    """Derives a field, which `==` overlooks."""

    price: int
    total: int = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.total = self.price * 2


def sign(hint: Any) -> Signature:
    def handler(it: Any) -> Any: ...

    handler.__annotations__ = {"it": hint, "return": hint}
    return Signature(handler, task="handler")


def as_argument(signature: Signature, value: Any) -> Any:
    return signature.bind_json(dump_args("handler", signature.bind((value,), {})))["it"]


def as_result(signature: Signature, value: Any) -> Any:
    return signature.load_result(json.loads(signature.dump_result(value)))


def model(hint: Any, value: Any, **options: Any) -> Any:
    """An instance of a new model with one field."""
    return create_model("Model", x=(hint, Field(None, **options))).model_construct(x=value)


def changed(value: Any, name: str) -> Any:
    setattr(value, name, 7)
    return value


class Sample(NamedTuple):
    """A value with its hint."""

    hint: Any
    value: Any
    must_arrive: bool


def samples(hint: Any, values: Any = None, *, must_arrive: bool = True) -> Any:
    if values is None:  # deferred, or each process would build tables of Unicode at its import
        values = st.deferred(lambda: st.from_type(hint))
    return st.builds(Sample, st.just(hint), values, st.just(must_arrive))


def wrap(inner: Sample, kind: Any) -> Sample:
    """The sample inside a container, a dataclass, or a model whose field has these options."""
    hint, value, must_arrive = inner
    if isinstance(kind, dict):
        made = model(hint, value, **kind)
        return Sample(type(made), made, must_arrive and "exclude" not in kind)
    data = make_dataclass("Data", [("x", hint)])
    typed_dict: Any = TypedDict
    outer, made = {
        "dataclass": (data, data(value)),
        "TypedDict": (typed_dict("Row", {"x": hint}), {"x": value}),
        "list": (list[hint], [value, value]),  # type: ignore[valid-type]
        "tuple": (tuple[int, hint], (1, value)),  # type: ignore[valid-type]
        "dict": (dict[int, hint], {1: value}),  # type: ignore[valid-type]
        "optional": (hint | None, value),
    }[kind]
    return Sample(outer, made, must_arrive)


LEAVES = st.one_of(
    *map(samples, (int, str, bool, date, time, UUID, Color, Rights, set[int], frozenset[date])),
    samples(float, st.floats(allow_nan=False, allow_infinity=False)),
    samples(Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    samples(datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
    samples(Square, st.builds(Square, side=st.integers())),
    samples(Line, st.builds(Line, st.integers())),
    *(samples(hint, must_arrive=False) for hint in (float, bytes, timedelta, str | date)),
    samples(SecretStr, st.text().map(SecretStr), must_arrive=False),
    samples(Animal, st.builds(Dog, tricks=st.integers()), must_arrive=False),
    samples(Counted, st.builds(Counted), must_arrive=False),
    samples(tuple[Any], st.tuples(st.dates() | st.sets(st.integers())), must_arrive=False),
)
FIELDS: list[dict[str, Any]] = [
    {},
    {"alias": "theX"},
    {"serialization_alias": "out"},
    {"validation_alias": AliasPath("deep", 0)},
    {"exclude": True},
]
KINDS = st.sampled_from([*FIELDS, "dataclass", "TypedDict", "list", "tuple", "dict", "optional"])


@pytest.mark.has_long_form
@settings(
    max_examples=by_form(short=150, long=1000),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(LEAVES, st.lists(KINDS, max_size=3))
def test_a_value_arrives_equal_or_is_refused(sample: Sample, kinds: list[Any]) -> None:
    """Types are generated as well as values; what JSON can carry must not be refused."""
    for kind in kinds:
        sample = wrap(sample, kind)
    signature = sign(sample.hint)

    for write, carry in (
        (lambda value: signature.bind((value,), {}), as_argument),
        (signature.dump_result, as_result),
    ):
        try:
            write(sample.value)
        except InvalidInput as error:
            if not is_error(error, InvalidArguments, "result-not-json"):
                raise
            assert not sample.must_arrive
        else:
            assert carry(signature, sample.value) == sample.value


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (None, model(Any, SecretStr("hunter2")), "x.*it is a secret"),
        (None, model(Doubled, 4), "x.*another value"),
        (None, model(Any, {1: 2}), "other keys"),
        (None, changed(Line(1), "total"), "total.*init=False"),
        (None, changed(Animal(), "_seen"), "_seen.*private"),
        (None, Counted(), "times.*validators"),
        (bytes, "abcd", "give bytes"),
        (list[Animal], [Dog()], "as Animal, not as Dog"),
        (Any, {"key": SecretStr("hunter2")}, "(?i)secret"),
    ],
)
def test_a_refusal_names_the_place_and_the_cause(hint: Any, value: Any, problem: str) -> None:
    """It shows no secret, and the caller's object stays as it was."""
    signature, before = sign(hint or type(value)), repr(value)

    with pytest.raises(InvalidArguments, match=problem) as caught:
        signature.bind((value,), {})
    with raises_code("result-not-json", match=problem):
        signature.dump_result(value)

    assert caught.value.parameter == "it"
    assert "hunter2" not in str(caught.value)
    assert repr(value) == before


def test_the_validator_of_a_parameter_takes_effect_once() -> None:
    """The producer validates too, but must not send what the worker would change again."""
    assert as_argument(sign(Doubled), 5) == 10


def test_a_value_is_still_converted_by_its_hint() -> None:
    """A dict may stand for a model, even for one with a random default."""
    ticket = create_model("Ticket", id=(UUID, Field(default_factory=uuid4)))

    assert isinstance(as_argument(sign(ticket), {}), ticket)


def test_a_value_that_cannot_be_copied_is_converted_too() -> None:
    """Views of dicts, and rows that hold a connection, are everyday arguments."""
    by_id = {uuid4(): Animal(name="a")}
    user = create_model("User", name=(str, ...), __config__={"from_attributes": True})
    row = make_dataclass("Row", ["name", "connection"])("a", Lock())

    for carry in (as_argument, as_result):
        assert carry(sign(list[UUID]), by_id.keys()) == list(by_id)
        assert carry(sign(list[Animal]), by_id.values()) == [Animal(name="a")]
        assert carry(sign(user), row) == user(name="a")


@pytest.mark.parametrize(("hint", "default"), [(str, None), (Path, "out")])
def test_a_default_need_not_fit_its_hint(hint: Any, default: Any) -> None:
    """Classes do not validate defaults. What a factory gave is sent: the task may run tomorrow."""
    today = date(2026, 1, 1)
    for kind in (
        create_model("M", x=(hint, default), day=(date, Field(default_factory=lambda: today))),
        make_dataclass(
            "D", [("x", hint, default), ("day", date, field(default_factory=lambda: today))]
        ),
    ):
        assert as_argument(sign(kind), kind()) == kind()
        assert sign(kind).bind((kind(),), {}) == {"it": {"day": "2026-01-01"}}


def test_a_time_in_the_repeated_hour_arrives() -> None:
    """Python calls it unequal to every time of another zone: that must not fail once a year."""
    moment = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))

    assert as_argument(sign(datetime), moment).timestamp() == moment.timestamp()


@pytest.mark.parametrize(
    "value",
    [date(2026, 1, 1), {1}, Color.RED, Dog(), Line(1), SecretStr("x"), 10**5000],
    ids=lambda value: type(value).__name__,
)
def test_without_a_hint_only_json_is_accepted(value: Any) -> None:
    """Nothing would restore the type of an untyped argument, a checkpoint or a message body."""
    with pytest.raises(InvalidArguments):
        sign(Any).bind(([value],), {})
    with pytest.raises(InvalidInput):
        dump_checkpoint("task", {"at": value})
    if not isinstance(value, Dog | Line):  # a listener's hint restores these
        with raises_code("invalid-message"):
            bu_model.dump({"at": value})


def test_a_result_that_no_reader_could_parse_is_refused() -> None:
    """Python writes longer integers than it reads."""
    with raises_code("result-not-json", match="digits"):
        sign(int).dump_result(10**5000)


class Guarded(BaseModel):
    name: str = ""
    _lock: Any = pydantic.PrivateAttr(default_factory=Lock)


class Stamped(BaseModel):
    at: Annotated[datetime, pydantic.PlainSerializer(lambda at: at.date().isoformat())]


@pytest.mark.parametrize(
    ("hint", "sent", "expected"),
    [
        (Mapping[str, date], MappingProxyType({"a": date.min}), {"a": date.min}),
        (bytes, "", b""),
    ],
)
def test_a_value_of_a_similar_class_arrives(hint: Any, sent: Any, expected: Any) -> None:
    """JSON has one kind of mapping."""
    assert as_argument(sign(hint), sent) == expected


def test_an_iterable_arrives_with_all_its_items() -> None:
    """It is read lazily, which must not look like another value."""
    assert list(as_argument(sign(Iterable[date]), [date.min])) == [date.min]


def test_a_generator_is_a_valid_result() -> None:
    """It is read once, and stored as a list."""
    assert as_result(sign(list[date]), (day for day in [date.min])) == [date.min]


def test_a_private_lock_does_not_keep_a_model_from_being_sent() -> None:
    """No two locks are equal, so the receiver's is as good."""
    assert as_argument(sign(Guarded), Guarded(name="a")).name == "a"


@pytest.mark.parametrize(
    ("hint", "sent"),
    [
        (Stamped, Stamped(at=datetime(2026, 1, 2, 3, tzinfo=UTC))),
        (dict[Color, Any], {Color.RED: datetime(2026, 1, 2, 3, tzinfo=UTC)}),
    ],
)
def test_a_time_that_would_change_is_refused(hint: Any, sent: Any) -> None:
    """It would lose its hour, or arrive as text."""
    with pytest.raises(InvalidArguments, match="would arrive"):
        as_argument(sign(hint), sent)


def test_a_value_that_its_hint_would_not_restore_is_not_converted() -> None:
    """The hints of an existing function are not checked, so they may be wrong."""
    lossy = TextConverter(Annotated[Decimal, pydantic.PlainSerializer(round)])

    assert TextConverter(Decimal).write(Decimal("1.5")) == "1.5"
    assert lossy.write(Decimal("1.5")) == Decimal("1.5")


def test_a_value_in_a_message_is_short_and_an_error_is_never_empty() -> None:
    """Either may come from the user's code."""
    assert short_repr(["x" * 50] * 5, 20) == "['xxxxxxxxxxxxxxx..."
    assert first_line(KeyError()) == "KeyError"

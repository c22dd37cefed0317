"""A datetime keeps its zone, and a pydantic model knows which of its fields were set."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field

from coordq import Agent, Backoff, Client, Context, Flow
from coordq.testing import InProcessWorker, run_burst
from coordq.work.values.headers import DETAILS_HEADER
from tests.waiting import wait_until

BERLIN = datetime(2031, 3, 29, 9, tzinfo=ZoneInfo("Europe/Berlin"))
agent = Agent("details")


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    tags: list[str] = Field(default_factory=list)
    id: UUID = Field(default_factory=uuid4)


@dataclass(frozen=True)
class Meeting:
    times: tuple[datetime, ...]


@agent.task
def update(patches: list[Patch]) -> list[Any]:
    return [patch.model_dump(exclude_unset=True) for patch in patches]


@agent.task(check_hints=False)
def update_unchecked(patch: Patch, start: datetime) -> list[Any]:
    return [patch.model_dump(exclude_unset=True), str(start.tzinfo)]


@agent.task
async def update_later(ctx: Context[Any], patch: Patch) -> dict[str, Any]:
    if patch.email is None:
        await ctx.continue_as_new({"patch": Patch(email="ada@example.org")})
    return patch.model_dump(include={"name", "email"}, exclude_unset=True)


@agent.task
def next_day(start: datetime, meeting: Meeting) -> list[str]:
    return [(start + timedelta(days=1)).isoformat(), *(str(one.tzinfo) for one in meeting.times)]


def result_of(client: Client, task: Any, *args: Any) -> Any:
    handle = task.enqueue(client, *args)
    run_burst(client, agent)
    return handle.result(timeout=30)


@pytest.mark.parametrize("count", [1, 2000])
def test_a_partial_update_arrives_unchanged(client: Client, count: int) -> None:
    changes: list[Any] = [{"name": "Ada"}, {"email": None}, {"tags": []}] * count

    assert result_of(client, update, [Patch(**change) for change in changes]) == changes


def test_a_dict_in_place_of_a_model_sets_only_its_keys(client: Client) -> None:
    assert result_of(client, update, [{"name": "Ada"}]) == [{"name": "Ada"}]


def test_the_stored_arguments_have_all_fields() -> None:
    """Workers without the model read them, and journals hold their hash."""
    _, arguments, _ = update.item([Patch()])

    assert arguments["patches"][0].keys() == Patch.model_fields.keys()


def test_a_datetime_keeps_its_zone(client: Client) -> None:
    """The clocks change on the next day."""
    others = BERLIN.astimezone(timezone(timedelta(hours=1))), BERLIN.astimezone(UTC), BERLIN
    tomorrow, *zones = result_of(client, next_day, BERLIN, Meeting(others))

    assert tomorrow == "2031-03-30T09:00:00+02:00"
    assert zones == ["+01:00", "UTC", "Europe/Berlin"]


def test_details_arrive_without_checked_hints(client: Client) -> None:
    received = result_of(client, update_unchecked, Patch(name="Ada"), BERLIN)

    assert received == [{"name": "Ada"}, "Europe/Berlin"]


def test_details_of_earlier_arguments_hide_no_new_value(client: Client) -> None:
    assert result_of(client, update_later, Patch()) == {"email": "ada@example.org"}


def test_headers_that_are_passed_on_unset_no_field(client: Client) -> None:
    _, _, options = update.item([Patch()])
    complete = Patch(name=None, email=None, tags=[], id=uuid4())

    (received,) = result_of(client, update.options(headers=options["headers"]), [complete])

    assert received.keys() == Patch.model_fields.keys()


@pytest.mark.parametrize("header", ["{", '{"start": [["Nowhere"], ""]}', '{"start": [[], "9"]}'])
def test_a_damaged_header_is_ignored(client: Client, header: str) -> None:
    args = {"start": BERLIN.isoformat(), "meeting": {"times": []}}
    handle = client.tasks.enqueue("next_day", args, headers={DETAILS_HEADER: header})
    run_burst(client, agent)

    assert handle.result(timeout=30) == ["2031-03-30T09:00:00+01:00"]


# -- Steps, messages, results and continue_as_new --------------------------------------------------


class Booking(BaseModel):
    patch: Patch
    start: datetime


class Update(BaseModel):
    name: str | None = None
    email: str | None = None


class Answer(BaseModel):
    updates: list[Update]
    error: str | None = None


BOOKING = Booking(patch=Patch(name="Ada"), start=BERLIN)
SEEN = [{"name": "Ada"}, "Europe/Berlin"]


def seen(patch: Patch, start: datetime) -> list[Any]:
    return [patch.model_dump(exclude_unset=True), str(start.tzinfo)]


def test_a_step_result_is_the_same_in_a_replay(client: Client) -> None:
    stepper = Agent("stepper")
    runs = []

    def parse() -> Booking:
        return BOOKING

    @stepper.task(max_attempts=2, backoff=Backoff.fixed(0.001))
    async def book(ctx: Context[Any]) -> None:
        booking = await ctx.step("parse", parse)
        runs.append(seen(booking.patch, booking.start))
        if len(runs) == 1:
            raise ConnectionError

    handle = book.enqueue(client)
    with InProcessWorker(client, stepper):
        handle.result(timeout=30)

    assert runs == [SEEN, SEEN]


def test_details_reach_each_kind_of_listener(client: Client) -> None:
    listener = Agent("listener")
    received: dict[str, Any] = {}

    @listener.task
    async def announce(ctx: Context[Any]) -> None:
        await ctx.publish("booked", BOOKING)

    @listener.on("booked")
    def whole(booking: Booking) -> None:
        received["whole"] = seen(booking.patch, booking.start)

    @listener.on("booked")
    def fields(patch: Patch, start: datetime) -> None:
        received["fields"] = seen(patch, start)

    @listener.on("booked")
    def untyped(body: Any) -> None:
        received["untyped"] = body["patch"].keys()

    with InProcessWorker(client, listener):
        announce.enqueue(client).result(timeout=30)
        wait_until(lambda: len(received) == 3)

    assert received == {"whole": SEEN, "fields": SEEN, "untyped": Patch.model_fields.keys()}


def test_a_message_can_be_a_partial_update(client: Client) -> None:
    listener = Agent("listener")
    received = []

    @listener.on("changed")
    def apply(patch: Patch) -> None:
        received.append(patch.model_dump(exclude_unset=True))

    with InProcessWorker(client, listener):
        client.bus.publish("changed", Patch(email=None))
        wait_until(lambda: received)

    assert received == [{"email": None}]


@agent.task
def propose() -> Answer:
    return Answer(updates=[Update(name="Ada"), Update(email=None)])


@agent.task
def apply_all(answer: Answer) -> list[Any]:
    return [update.model_dump(exclude_unset=True) for update in answer.updates]


def test_a_result_keeps_a_partial_update(client: Client) -> None:
    changes = [{"name": "Ada"}, {"email": None}]
    handle = propose.enqueue(client)
    flow = Flow("updates")
    flow.returns(flow.task(apply_all, {"answer": flow.task(propose)}))
    applied = client.flows.run(flow)
    run_burst(client, agent)

    updates = handle.result(timeout=30).updates
    assert [update.model_dump(exclude_unset=True) for update in updates] == changes
    assert applied.result(timeout=30) == changes
    assert client.tasks.get(handle.id).result == {"updates": changes, "error": None}


@agent.task
async def rounds(ctx: Context[Any], booking: Booking, left: list[Booking], log: list[Any]) -> Any:
    log = [*log, [sorted(booking.patch.model_fields_set), str(booking.start.tzinfo)]]
    if left:
        await ctx.continue_as_new({"booking": left[0], "left": left[1:], "log": log})
    return [log, ctx.headers]


def test_each_round_has_its_own_details(client: Client) -> None:
    complete = Patch(name=None, email=None, tags=[], id=uuid4())
    left = [
        Booking(patch=Patch(email=None), start=BERLIN.astimezone(ZoneInfo("Europe/Paris"))),
        Booking(patch=complete, start=BERLIN.astimezone(timezone(timedelta(hours=1)))),
    ]

    log, headers = result_of(client, rounds.options(headers={"team": "a"}), BOOKING, left, [])

    assert log == [
        [["name"], "Europe/Berlin"],
        [["email"], "Europe/Paris"],
        [sorted(Patch.model_fields), "+01:00"],
    ]
    assert headers == {"team": "a"}

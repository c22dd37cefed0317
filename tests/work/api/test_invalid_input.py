"""Invalid input raises an error with a stable code and changes nothing in Redis.

One table of cases runs against both clients. Each row has a title, the expected code, and text
that the message must contain. All keys of the namespace are compared before and after each row.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import pytest

import coordq
from coordq import CoordqError
from tests.fixtures.clients import SeededNamespace

pytestmark = pytest.mark.integration

ID = "0123456789abcdefghijkl"  # looks like a task of shard 363, which nobody made
SURROGATE = "\ud800"  # half a surrogate pair: text in Python, not in Unicode
NAIVE = datetime(2030, 1, 1)  # noqa: DTZ001 - the naive datetime under test


def deep(levels: int) -> Any:
    """Returns a list that is nested `levels` deep."""
    value: Any = []
    for _ in range(levels):
        value = [value]
    return value


def circular() -> dict[str, Any]:
    """A dictionary that holds itself."""
    value: dict[str, Any] = {}
    value["self"] = value
    return value


class Case(NamedTuple):
    """An invalid call and its expected error."""

    title: str
    code: str
    text: str
    call: Callable[[Any, SeededNamespace], Any]


def name(title: str, given: Any) -> Case:
    """A task name that is refused."""
    return Case(f"name: {title}", "invalid-name", "task name", lambda c, _: c.tasks.enqueue(given))


def args(title: str, given: Any, text: str, code: str = "invalid-arguments") -> Case:
    """Arguments that are refused."""
    return Case(f"args: {title}", code, text, lambda c, _: c.tasks.enqueue("job", given))


def option(title: str, code: str, text: str, **options: Any) -> Case:
    """Options that are refused."""
    return Case(f"option: {title}", code, text, lambda c, _: c.tasks.enqueue("job", {}, **options))


def call(title: str, code: str, text: str, do: Callable[[Any, SeededNamespace], Any]) -> Case:
    """Any other call."""
    return Case(title, code, text, do)


CAPABILITIES = {f"c{number}" for number in range(33)}

NAMES = [
    name("empty", ""),
    name("space", "send mail"),
    name("line feed", "job\n"),
    name("carriage return", "a\rb"),
    name("NUL byte", "a\0b"),
    name("slash", "a/b"),
    name("leading dot", ".job"),
    name("leading hyphen, like a flag", "-job"),
    name("at sign, which marks a requirement", "job@reader"),
    name("brace, which marks a cluster hash slot", "job{1}"),
    name("letters of another script", "zusammenfassen-日本"),
    name("half a surrogate pair", f"job{SURROGATE}"),
    name("too long", "x" * 101),
    name("bytes", b"job"),
    name("none", None),
    name("number", 7),
    name("list", ["job"]),
]

ARGUMENTS = [
    args("list", [1, 2], "not a mapping"),
    args("text", "url=x", "not a mapping"),
    args("number", 5, "not a mapping"),
    args("key that is no text", {1: "x"}, "not a string"),
    args("inner key that is no text", {"x": {2: "y"}}, "which is not a string"),
    args("NaN", {"x": math.nan}, "not JSON"),
    args("infinity", {"x": [math.inf]}, "x[0] is inf"),
    args("object", {"x": object()}, "which is not JSON"),
    args("bytes", {"x": b"raw"}, "which is not JSON"),
    args("set", {"x": {1, 2}}, "which is not JSON"),
    args("datetime", {"x": datetime.now(UTC)}, "which is not JSON"),
    args("decimal", {"x": Decimal("1.5")}, "which is not JSON"),
    args("function", {"x": {"y": len}}, "x.y is builtin"),
    args("complex number", {"x": 1j}, "which is not JSON"),
    args("half a surrogate pair", {"x": f"a{SURROGATE}"}, "surrogate"),
    args("half a surrogate pair as key", {SURROGATE: 1}, "surrogate"),
    args("nested 101 deep", {"x": deep(101)}, "nested more than 100"),
    args("nested 100,000 deep", {"x": deep(100_000)}, "nested more than 100"),
    args("an integer of 5,000 digits", {"x": [10**5000]}, "4,300 digits"),
    args("circular reference", circular(), "nested more than 100"),
    args("two megabytes", {"x": "y" * 2_000_000}, "1,048,576 are allowed", "payload-too-large"),
]

OPTIONS = [
    option("argument as option", "invalid-option", "put it into `args`", user=7),
    option("unknown", "invalid-option", "There is no option 'colour'", colour="red"),
    option("misspelt", "invalid-option", "did you mean 'priority'", prority="high"),
    option("queue name", "invalid-name", "queue name", queue="my queue"),
    option("priority", "invalid-option", "critical, high, normal, low", priority="urgent"),
    option("priority as number", "invalid-option", "priority=1", priority=1),
    option("delay in the past", "invalid-time", "must not be negative", delay=-1),
    option("delay of NaN", "invalid-time", "delay=nan", delay=math.nan),
    option("delay without end", "invalid-time", "ten years", delay=math.inf),
    option("delay in milliseconds", "invalid-time", "the unit is seconds", delay=1_700_000_000),
    option("delay as text", "invalid-time", "a timedelta or a string", delay="soon"),
    option("delay as bool", "invalid-time", "give seconds", delay=True),
    option("negative timedelta", "invalid-time", "negative", delay=timedelta(days=-1)),
    option("start time without a zone", "invalid-time", "has no time zone", at=NAIVE),
    option("start time in milliseconds", "invalid-time", "since 1970", at=1_700_000_000_000),
    option("start time before 1970", "invalid-time", "since 1970", at=-5),
    option("start time as text", "invalid-time", "since 1970", at="tomorrow"),
    option(
        "start time in the year 9999", "invalid-time", "1970", at=datetime.max.replace(tzinfo=UTC)
    ),
    option("delay and start time", "invalid-option", "twice", delay=1, at=1_900_000_000),
    option("negative timeout", "invalid-time", "timeout=-0.1", timeout=-0.1),
    option("negative expiry", "invalid-time", "expires=-1", expires=-1),
    option("absurd total time", "invalid-time", "ten years", total_timeout=1e12),
    option("result kept as text", "invalid-time", "result_ttl", result_ttl="long"),
    option("no attempt", "invalid-option", "from 1 to 10,000", max_attempts=0),
    option("half an attempt", "invalid-option", "whole number", max_attempts=1.5),
    option("attempts as bool", "invalid-option", "max_attempts=True", max_attempts=True),
    option("too many attempts", "invalid-option", "from 1 to 10,000", max_attempts=10**9),
    option("backoff as number", "invalid-option", "coordq.Backoff", backoff=5),
    option("empty unique key", "invalid-option", "non-empty", unique=""),
    option("unique key as number", "invalid-option", "unique=5", unique=5),
    option("unique time without key", "invalid-option", "needs unique", unique_for=5),
    option("held unique key", "duplicate-task", "holds", unique="taken", on_duplicate="reject"),
    option("on_duplicate", "invalid-option", "return, reject", on_duplicate="ignore"),
    option("on_full", "invalid-option", "wait, reject, shed, force", on_full="drop"),
    option("a full queue", "queue-full", "1 of 1 tasks", queue="full", on_full="reject"),
    option("negative wait", "invalid-time", "on_full_timeout=-1", on_full_timeout=-1),
    option("role", "invalid-name", "role name", role="a b"),
    option("too many capabilities", "invalid-option", "at most 32", capabilities=CAPABILITIES),
    option("delay of 400 digits", "invalid-time", "ten years", delay=10**400),
    option("header with half a pair", "invalid-option", "surrogate", headers={"a": SURROGATE}),
    option("capabilities as text", "invalid-option", "collection", capabilities="http"),
    option("capability", "invalid-name", "capability name", capabilities=["a+b"]),
    option("capability as number", "invalid-name", "capability name", capabilities=[1]),
    option("id of another kind", "invalid-option", "coordq.new_id", id="42"),
    option("id as number", "invalid-option", "coordq.new_id", id=42),
    option("id of an unknown shard", "invalid-option", "there are 1", id=coordq.new_id(shard=9)),
    option("headers as list", "invalid-option", "mapping of strings", headers=[("a", "b")]),
    option("header value as number", "invalid-option", "strings to strings", headers={"a": 1}),
    option("endless headers", "invalid-option", "4096", headers={"a": "x" * 5_000}),
]

BULK = [
    call(
        "bulk: no collection",
        "invalid-arguments",
        "collection",
        lambda c, _: c.tasks.enqueue_many(5),
    ),
    call("bulk: none", "invalid-arguments", "collection", lambda c, _: c.tasks.enqueue_many(None)),
    call(
        "bulk: names only",
        "invalid-arguments",
        "(name, args)",
        lambda c, _: c.tasks.enqueue_many(["job"]),
    ),
    call(
        "bulk: options that are no mapping",
        "invalid-arguments",
        "(name, args, options)",
        lambda c, _: c.tasks.enqueue_many([("job", {}, 5)]),
    ),
    call(
        "bulk: option that is no text",
        "invalid-option",
        "There is no option 1",
        lambda c, _: c.tasks.enqueue_many([("job", {}, {1: 2})]),
    ),
    call(
        "bulk: the last of 600 is bad",
        "invalid-time",
        "delay",
        lambda c, _: c.tasks.enqueue_many([*[("job", {})] * 599, ("job", {}, {"delay": -1})]),
    ),
]

WAITING = [
    call(
        "run: negative wait",
        "invalid-time",
        "wait_timeout",
        lambda c, _: c.tasks.run("job", wait_timeout=-1),
    ),
    call(
        "run: wait as text",
        "invalid-time",
        "wait_timeout",
        lambda c, _: c.tasks.run("job", wait_timeout="soon"),
    ),
    call(
        "run: huge wait",
        "invalid-time",
        "wait_timeout",
        lambda c, _: c.tasks.run("job", wait_timeout=60**400),
    ),
    call(
        "result: negative wait",
        "invalid-time",
        "timeout",
        lambda c, ids: c.tasks.result(ids.ready, timeout=-1),
    ),
    call(
        "result: NaN",
        "invalid-time",
        "timeout",
        lambda c, ids: c.tasks.result(ids.ready, timeout=math.nan),
    ),
    call("result: no such task", "task-not-found", ID, lambda c, _: c.tasks.result(ID)),
]

QUERIES = [
    call("get: no id", "task-not-found", "22 characters", lambda c, _: c.tasks.get("42")),
    call("get: none", "task-not-found", "22 characters", lambda c, _: c.tasks.get(None)),
    call("get: id with a line feed", "task-not-found", "22", lambda c, _: c.tasks.get(ID + "\n")),
    call("get: no such task", "task-not-found", ID, lambda c, _: c.tasks.get(ID)),
    call("why: no such task", "task-not-found", ID, lambda c, _: c.tasks.why(ID)),
    call("logs: no id", "task-not-found", "22 characters", lambda c, _: c.tasks.logs("../etc")),
    call("list: state", "invalid-option", "scheduled", lambda c, _: c.tasks.list(state="pending")),
    call("list: state as number", "invalid-option", "state=3", lambda c, _: c.tasks.list(state=3)),
    call(
        "list: state of a flow",
        "invalid-option",
        "building",
        lambda c, _: c.tasks.list(state="building"),
    ),
    call("list: negative limit", "invalid-option", "limit=-1", lambda c, _: c.tasks.list(limit=-1)),
    call(
        "list: limit as text", "invalid-option", "limit='9'", lambda c, _: c.tasks.list(limit="9")
    ),
    call("list: queue", "invalid-name", "queue name", lambda c, _: c.tasks.list(queue="my queue")),
    call(
        "list: queue of none", "invalid-name", "queue name", lambda c, _: c.tasks.list(queue=None)
    ),
    call("list: name", "invalid-name", "task name", lambda c, _: c.tasks.list(name="a b")),
    call(
        "list dead letters: limit",
        "invalid-option",
        "limit",
        lambda c, _: c.dead_letters.list(limit=1.5),
    ),
    call(
        "queue: unknown", "queue-not-found", "there are: default", lambda c, _: c.queues.get("nope")
    ),
    call("queue: none", "queue-not-found", "None", lambda c, _: c.queues.get(None)),
    call(
        "events: position",
        "invalid-option",
        "not a position",
        lambda c, _: c.events(after="yesterday"),
    ),
    call(
        "events: negative position",
        "invalid-option",
        "not a position",
        lambda c, _: c.events(after=-1),
    ),
]

UPDATES = [
    call("cancel: no id", "task-not-found", "22 characters", lambda c, _: c.tasks.cancel("x")),
    call("cancel: no such task", "task-not-found", ID, lambda c, _: c.tasks.cancel(ID)),
    call(
        "cancel: reason of none",
        "invalid-option",
        "reason",
        lambda c, ids: c.tasks.cancel(ids.ready, reason=None),
    ),
    call(
        "cancel: reason with half a pair",
        "invalid-arguments",
        "surrogate",
        lambda c, ids: c.tasks.cancel(ids.ready, reason=SURROGATE),
    ),
    call("retry: no such task", "task-not-found", ID, lambda c, _: c.tasks.retry(ID)),
    call("retry: a ready task", "conflict", "is ready", lambda c, ids: c.tasks.retry(ids.ready)),
    call(
        "retry: a running task", "conflict", "is running", lambda c, ids: c.tasks.retry(ids.running)
    ),
    call(
        "claim: a running task",
        "conflict",
        "is running",
        lambda c, ids: c.tasks.claim(ids.running, me="me"),
    ),
    call(
        "claim: an old version",
        "conflict",
        "at version 1 now",
        lambda c, ids: c.tasks.claim(ids.ready, expected_version=7, me="me"),
    ),
    call(
        "claim: version as text",
        "invalid-option",
        "version",
        lambda c, ids: c.tasks.claim(ids.ready, expected_version="1", me="me"),
    ),
    call(
        "claim: claimant with a space",
        "invalid-name",
        "claimant name",
        lambda c, ids: c.tasks.claim(ids.ready, me="you and me"),
    ),
    call(
        "claim: nobody",
        "invalid-name",
        "claimant name",
        lambda c, ids: c.tasks.claim(ids.ready, me=""),
    ),
    call(
        "claim: no such task",
        "task-not-found",
        ID,
        lambda c, _: c.tasks.claim(ID, me="me"),
    ),
    call(
        "set queue: negative",
        "invalid-option",
        "max_backlog=-1",
        lambda c, _: c.queues.set("q", max_backlog=-1),
    ),
    call(
        "set queue: bool",
        "invalid-option",
        "max_backlog=True",
        lambda c, _: c.queues.set("q", max_backlog=True),
    ),
    call(
        "set queue: half",
        "invalid-option",
        "max_backlog=1.5",
        lambda c, _: c.queues.set("q", max_backlog=1.5),
    ),
    call(
        "set queue: resume_at above max_backlog",
        "invalid-option",
        "above",
        lambda c, _: c.queues.set("q", max_backlog=1, resume_at=2),
    ),
    call(
        "set queue: absurd",
        "invalid-option",
        "max_bytes",
        lambda c, _: c.queues.set("q", max_bytes=2**60),
    ),
    call(
        "set queue: queue name",
        "invalid-name",
        "queue name",
        lambda c, _: c.queues.set("a b", max_backlog=1),
    ),
    call("pause: queue name", "invalid-name", "queue name", lambda c, _: c.queues.pause("")),
    call("purge: unknown queue", "queue-not-found", "nope", lambda c, _: c.queues.purge("nope")),
    call(
        "requeue: no id",
        "task-not-found",
        "22 characters",
        lambda c, _: c.dead_letters.requeue("x"),
    ),
    call(
        "requeue: queue",
        "invalid-name",
        "queue name",
        lambda c, _: c.dead_letters.requeue(queue="a b"),
    ),
    call(
        "purge dead letters: negative age",
        "invalid-time",
        "older_than",
        lambda c, _: c.dead_letters.purge(older_than=-1),
    ),
    call(
        "requeue: no selection",
        "invalid-option",
        "Which dead",
        lambda c, _: c.dead_letters.requeue(),
    ),
    call(
        "purge dead letters: empty list",
        "invalid-option",
        "Which dead",
        lambda c, _: c.dead_letters.purge(*[]),
    ),
    call(
        "purge dead letters: no id",
        "task-not-found",
        "22",
        lambda c, ids: c.dead_letters.purge(ids.dead, "x"),
    ),
    call(
        "stop: no such worker",
        "worker-not-found",
        "unknown-worker",
        lambda c, _: c.workers.stop("unknown-worker"),
    ),
]


def claim(title: str, code: str, text: str, **options: Any) -> Case:
    """A claim that is refused."""
    return Case(
        f"claim: {title}", code, text, lambda c, _: c.tasks.claim(**{"me": "ada"} | options)
    )


WRONG_KINDS = [
    option("header named by a number", "invalid-option", "strings to strings", headers={1: "a"}),
    option("huge negative delay", "invalid-time", "must not be negative", delay=-(10**30)),
    option("limits as a number", "invalid-limit", "limits", limits=7),
    claim("by id for a number", "invalid-name", "claimant", task_id=ID, me=7),
    claim("by id with a wait", "invalid-option", "takes only", task_id=ID, wait=5),
    claim("capabilities as a number", "invalid-option", "not a list", capabilities=7),
    claim("patterns as a number", "invalid-option", "not a list", allow_declared=7),
    claim("patterns as text", "invalid-option", "not a list", allow_declared="job"),
    call("token as a number", "invalid-option", "not the token", lambda c, _: c.tasks.claimed(7)),
    call("cursor as a number", "invalid-cursor", "cursor", lambda c, _: c.tasks.list(cursor=7)),
    call(
        "cursor of a stream as a number",
        "invalid-cursor",
        "not a cursor",
        lambda c, _: c.tasks.stream("0" * 22, after=7),
    ),
]

TABLE = [*NAMES, *ARGUMENTS, *OPTIONS, *BULK, *WAITING, *QUERIES, *UPDATES, *WRONG_KINDS]
every_row = pytest.mark.parametrize("row", TABLE, ids=[row.title for row in TABLE])


def check(row: Case, error: CoordqError) -> None:
    """The code is exact, the message says what to change."""
    assert error.code == row.code
    assert row.text in str(error)


@every_row
def test_sync(seeded: SeededNamespace, row: Case) -> None:
    """The sync client refuses it, and Redis is as it was."""
    before = seeded.dump()

    with pytest.raises(CoordqError) as caught:
        row.call(seeded.client, seeded)
    check(row, caught.value)
    assert seeded.dump() == before


async def call_async(
    call: Callable[[Any, SeededNamespace], Any], client: Any, seeded: SeededNamespace
) -> None:
    """Makes the call, and awaits its result if that is awaitable."""
    answer = call(client, seeded)
    if inspect.isawaitable(answer):
        await answer


@every_row
async def test_async(seeded: SeededNamespace, redis_url: str, row: Case) -> None:
    """The async client refuses it with the same code and message."""
    before = seeded.dump()
    async with coordq.connect_async(redis_url, namespace=seeded.client.namespace) as aclient:
        with pytest.raises(CoordqError) as caught:
            await call_async(row.call, aclient, seeded)

    check(row, caught.value)
    assert seeded.dump() == before


def test_the_table_has_enough_distinct_cases() -> None:
    """The titles are the test ids, so they must be unique."""
    assert len({row.title for row in TABLE}) == len(TABLE) >= 60

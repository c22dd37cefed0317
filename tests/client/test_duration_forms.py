"""Every duration in the public API takes seconds, a timedelta, or text such as "5m"."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Batch, Client, Context, Flow, Quorum, testing
from coordq.base import features
from coordq.errors import InvalidOption, Refused, WaitTimeout
from coordq.interfaces.policy.options import check_options
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import InProcessWorker
from coordq.work.tasks.options.table import DURATION_OPTIONS, TaskOptions

pytestmark = pytest.mark.integration

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef

OTHER_NUMBERS = {
    *("amount", "budget", "cost", "done", "total", "units", "weight", "factor", "chance"),
    "tokens",
    *("load", "max_load", "importance", "min_importance", "min_agreement"),
    *("margin", "similarity", "threshold"),
    *("at", "by", "since", "until"),  # points in time
}
"""Parameters that take a float which is no duration."""
NOT_FROM_USERS = {
    "Middleware.on_retry(delay)",  # coordq calls the hook
    "AsyncMemoryAPI.trace(duration_ms)",  # a measurement, with its unit in its name
}
CONSTRUCTED = {
    *("Agent", "Backoff", "Batch", "Flow", "Quorum", "TaskOptions", "Topology"),
    *("RateLimited", "Retry", "Snooze", "RouteCacheOptions", "SemanticRouter"),
    *("InProcessWorker", "FakeContext", "MetricsCollector", "CoordqDurability"),
}
"""The classes whose objects users make. coordq makes those of the others."""


def definitions() -> dict[str, list[Definition]]:
    """The classes and functions of the package by name, without the generated twins."""
    found: dict[str, list[Definition]] = {}
    for file in Path(coordq.__path__[0]).rglob("*.py"):
        if {"_sync", "cli"}.isdisjoint(file.relative_to(coordq.__path__[0]).parts):
            for node in ast.parse(file.read_bytes()).body:
                if isinstance(node, Definition):
                    found.setdefault(node.name, []).append(node)
    return found


def public_parameters() -> Iterator[tuple[str, str, str]]:
    """Yields owner, name and hint of the parameters of all exports, and of what they return."""
    known = definitions()
    apis = [api for feature in features.FEATURES.values() for api in feature.client.values()]
    todo = {*coordq.__all__, *testing.__all__, *CONSTRUCTED, *(api.split(":")[1] for api in apis)}
    seen = set()
    while todo:
        seen.add(name := todo.pop())
        for definition in known.get(name, ()):
            for owner, node in members(definition):
                if isinstance(node, ast.AnnAssign):
                    yield owner, ast.unparse(node.target), ast.unparse(node.annotation)
                    continue
                for argument in ast.walk(node.args):
                    if isinstance(argument, ast.arg) and argument.annotation:
                        yield owner, argument.arg, ast.unparse(argument.annotation)
                keywords = node.args.kwarg and node.args.kwarg.annotation
                todo |= class_names(node.returns, keywords) - seen
            todo |= class_names(*getattr(definition, "bases", ())) - seen


def members(definition: Definition) -> Iterator[tuple[str, Any]]:
    """Yields a function, or the methods and fields through which users give a class values."""
    if not isinstance(definition, ast.ClassDef):
        yield definition.name, definition
        return
    body = [*definition.body]
    body += [inner for node in body if isinstance(node, ast.If) for inner in node.body]
    methods = [node for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    is_constructed = definition.name in CONSTRUCTED or definition.name.endswith("Dict")
    for method in methods:
        if method.name[0] != "_" or (method.name == "__init__" and is_constructed):
            yield f"{definition.name}.{method.name}", method
    if is_constructed and all(method.name != "__init__" for method in methods):
        yield from ((definition.name, node) for node in body if isinstance(node, ast.AnnAssign))


def class_names(*hints: ast.expr | None) -> set[str]:
    return {name for hint in hints if hint for name in re.findall(r"\b[A-Z]\w+", ast.unparse(hint))}


@pytest.mark.long
def test_no_public_parameter_takes_only_seconds() -> None:
    """Mypy then makes sure that a `Duration` is converted before it is used as a number."""
    parameters = set(public_parameters())
    numbers = {
        f"{owner}({name})"
        for owner, name, hint in parameters
        if re.search(r"\b(float|timedelta)\b", hint) and name not in OTHER_NUMBERS
    }

    assert numbers == NOT_FROM_USERS
    assert ("AsyncDelivery.nack", "delay", "Duration | None") in parameters
    assert {
        name for owner, name, hint in parameters if owner == "TaskOptions" and "Duration" in hint
    } == set(DURATION_OPTIONS)


def spec_of(client: Client, **options: Any) -> Any:
    return client.tasks.enqueue("a", **options).describe().spec


def schedule_of(client: Client, **options: Any) -> Any:
    return client.schedules.add("s", "a", **options).schedule


def listener_of(**options: Any) -> Any:
    agent = Agent("a")
    agent.on("topic", **options)(print_body)
    return agent.listeners["@a.print_body"]


def print_body(body: str) -> None: ...


# The types of `**options` say nothing, and each feature has its own limits and errors.
READ_BACK: dict[str, Callable[[Client, Any], Any]] = {
    "task option": lambda client, time: spec_of(client, timeout=time).timeout_ms / 1000,
    "result_ttl": lambda client, time: spec_of(client, result_ttl=time).result_ttl,
    "default": lambda _, time: (
        Agent("a", task_defaults={"timeout": time}).task(print_body).handler.timeout_ms / 1000
    ),
    "Backoff": lambda _, time: Backoff(base=time).base,
    "Backoff.sequence": lambda _, time: Backoff.sequence([time]).delays[0],
    "Batch": lambda _, time: Batch(delay=time).delay_s,
    "Flow": lambda _, time: Flow("f", ttl=time).ttl_s,
    "Quorum": lambda _, time: Quorum(grace=time).grace,
    "Retry": lambda _, time: coordq.Retry(time).after,
    "listener": lambda _, time: listener_of(visibility_timeout=time).visibility_s,
    "schedule": lambda client, time: schedule_of(client, every=time).every_ms / 1000,
    "option of a schedule": lambda client, time: schedule_of(client, every=5, timeout=time).options[
        "timeout"
    ],
    "rate": lambda client, time: client.limits.set("l", rate=(5, time)).limit.rate[1],  # type: ignore[index,union-attr]
    "breaker": lambda client, time: client.breakers.set("b", window=time).thresholds.window,
    "connect": lambda _, time: redis_timeout_of(time),
}


def redis_timeout_of(time: Any) -> Any:
    with coordq.connect("fake://", redis_timeout=time) as client:
        return client.engine.redis_timeout_s


@pytest.mark.parametrize("read_back", READ_BACK.values(), ids=list(READ_BACK))
def test_all_forms_mean_the_same(client: Client, read_back: Callable[[Client, Any], Any]) -> None:
    """Other text is an error of coordq, and no TypeError."""
    assert [read_back(client, time) for time in (60, timedelta(minutes=1), "1m")] == [60] * 3
    with pytest.raises(coordq.errors.InvalidInput):
        read_back(client, "a minute")


def test_the_client_takes_text_for_its_durations(client: Client) -> None:
    """For the calls whose durations cannot be read back."""
    handle = client.tasks.enqueue("a", delay="1h")
    client.limits.set("l", concurrency=1)
    client.limits.pause("l", "1m")
    client.tasks.signal("s", ttl="1m")
    client.dead_letters.purge(older_than="1d")
    client.topology.view(max_age="1s")
    client.agents.register("x", ttl="1m")
    client.fleet.ping("10ms")
    client.bus.publish("topic", 1, expires="1m", timeout="1m")
    client.sessions.open(["a", "b"], idle_timeout="1h", retention="1d")

    assert client.tasks.claim(me="me", lease="1m", wait="1ms") is None
    with client.bus.subscribe("other", group="g", visibility_timeout="1m") as subscription:
        assert subscription.receive_many(timeout="1ms") == []
    with pytest.raises(WaitTimeout):
        handle.result(timeout="1ms")
    with pytest.raises(coordq.CoordqError, match=r"agent|answer"):
        client.bus.ask("nobody", 1, timeout="1ms")


def test_a_handler_takes_text_for_its_durations(client: Client) -> None:
    """The catalog has them as seconds, for callers in other languages."""
    agent = Agent("a")

    @agent.task(timeout="5m")
    async def wait(ctx: Context) -> str:
        ctx.progress(1, 2, remaining="1m")
        await ctx.sleep("1ms")
        return (await ctx.wait_first(signals="never", timeout="1ms")).kind

    with InProcessWorker(client, agent, drain_timeout="5s"):
        assert wait.enqueue(client).result("1m") == "timeout"
        assert client.catalog.get("wait").options == {"timeout": 300}


def test_zero_as_text_is_zero() -> None:
    """Unlike 0, the text is true."""
    assert TaskOptions(delay="0s", at=1e9, unique_for="0s").delay == 0
    with pytest.raises(InvalidOption, match="needs delay"):
        TaskOptions(unique="key", on_duplicate="debounce", delay="0s")


def test_text_is_no_list_of_delays() -> None:
    """Each of its digits would be one."""
    with pytest.raises(InvalidOption, match="give a list"):
        Backoff.sequence("30")


@pytest.mark.parametrize("timeout", ["6m", "0s"])
def test_text_does_not_get_a_caller_more_than_the_task_declares(timeout: str) -> None:
    """The policy compares seconds."""
    caller = Caller("ada", can_write=True)

    check_options(caller, "a", {"timeout": "4m"}, {"timeout": 300})
    with pytest.raises(Refused):
        check_options(caller, "a", {"timeout": timeout}, {"timeout": 300})

"""Wherever options have defaults, the more specific ones are merged with them by the same rule."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from coordq import Agent, Client, Flow
from coordq.work.tasks.options.model import TaskTemplateCache
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration

Options = dict[str, Any]
agent = Agent("merging")


@agent.task
def job() -> None: ...


def by_call(client: Client, general: Options, specific: Options) -> None:
    job.options(**general).options(**specific).enqueue(client)


def by_item(client: Client, general: Options, specific: Options) -> None:
    client.tasks.enqueue_many([("job", {}, specific)], **general)


def by_item_without_parents(client: Client, general: Options, specific: Options) -> None:
    client.tasks.enqueue_many([("job", {}, specific)], depends_on=[], **general)


def by_node(client: Client, general: Options, specific: Options) -> None:
    flow = Flow("merging", **general)
    flow.task("job", **specific)
    client.flows.run(flow)


def by_part_of_a_group(client: Client, general: Options, specific: Options) -> None:
    flow = Flow("merging")
    flow.group(("job", {}, specific), **general)
    client.flows.run(flow)


def by_part_of_a_chain(client: Client, general: Options, specific: Options) -> None:
    flow = Flow("merging")
    flow.chain(("job", {}, specific), **general)
    client.flows.run(flow)


def by_schedule(client: Client, general: Options, specific: Options) -> None:
    client.schedules.add("merging", job.options(**general), every=9999, **specific)
    client.schedules.trigger("merging")


def by_item_of_a_plan(client: Client, general: Options, specific: Options) -> None:
    with client.plans.open("merging", me="ada") as plan:
        plan.update({"one": {"title": "One", "task": "job", "options": general}})
        plan.start("one", **specific)


@pytest.mark.parametrize(
    "enqueue",
    [
        by_call,
        by_item,
        by_item_without_parents,
        by_node,
        by_part_of_a_group,
        by_part_of_a_chain,
        by_schedule,
        by_item_of_a_plan,
    ],
)
def test_headers_are_merged_by_name(
    client: Client, enqueue: Callable[[Client, Options, Options], None]
) -> None:
    """Adding one header must not drop the common ones, however the task is enqueued."""
    general = {"headers": {"kept": "general", "both": "general"}, "max_attempts": 7}

    enqueue(client, general, {"headers": {"both": "specific"}})

    [task] = client.tasks.list(name="job")
    assert (task.spec.headers["kept"], task.spec.headers["both"]) == ("general", "specific")
    assert task.spec.max_attempts == 7


def test_a_line_of_a_file_adds_to_the_headers_of_the_command(client: Client, shell: Shell) -> None:
    """A header for the whole file must also reach the lines that have their own."""
    line = json.dumps({"name": "job", "options": {"headers": {"own": "line"}}})

    shell("enqueue", "--file", "-", "--header", "common=command", input=line)

    [task] = client.tasks.list()
    assert task.spec.headers == {"common": "command", "own": "line"}


def test_the_start_time_of_an_item_replaces_a_common_delay(client: Client) -> None:
    """Both say when to start, so keeping both would be a conflict."""
    past = datetime(2020, 1, 1, tzinfo=UTC)

    [handle] = client.tasks.enqueue_many([("job", {}, {"at": past})], delay="1h")

    assert handle.describe().state == "ready"


def test_the_delay_of_an_item_replaces_a_common_start_time(client: Client) -> None:
    """The more specific option wins, whichever of the two it is."""
    future = datetime(2100, 1, 1, tzinfo=UTC)

    [handle] = client.tasks.enqueue_many([("job", {}, {"delay": 0})], at=future)

    assert handle.describe().state == "ready"


def test_a_common_period_applies_to_the_unique_key_of_each_item(client: Client) -> None:
    """The period and the key come from different levels, and an item may have no key at all."""
    items: list[Any] = [("job", {}, {"unique": "key"}), ("job", {}, {"unique": None})]

    first, second = client.tasks.enqueue_many(items, unique_for="1h", on_duplicate="return")

    assert first.id != second.id


def test_a_list_of_limits_is_encoded_once() -> None:
    """Equal templates let a bulk enqueue send the options once. The list may change afterwards."""
    cache, limits = TaskTemplateCache(), ["api"]
    first = cache.get("job", {"limits": limits})

    assert cache.get("job", {"limits": ["api"]}) is first
    limits.append("other")
    assert cache.get("job", {"limits": limits}) is not first

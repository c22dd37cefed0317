"""client.limits, in both clients and over several shards."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.base.ids import shard_of
from coordq.testing import InProcessWorker
from coordq.work.limits.calls import LimitView, LimitWait, merge_limits
from coordq.work.limits.model import make_limit
from coordq.work.tasks.calls.claim import claim
from tests.fixtures.commands import Shell
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.shard_client import claim_request
from tests.work.tasks.shards.sharded_namespace import ShardedNamespace


def claim_all(client: Client) -> list[Any]:
    """Claims all tasks that may start now, on all shards."""
    return [
        one
        for shard in range(client.engine.shards)
        for one in client.engine.run(claim(shard, claim_request(50))).claims
    ]


def test_a_limit_is_set_read_and_deleted(client: Client) -> None:
    """A deleted limit is no longer listed."""
    view = client.limits.set("openai", rate="100/min", concurrency=4)

    assert (view.limiter, view.is_exact, view.waiting, view.paused_ms) == ("openai", True, 0, 0)
    assert client.limits.get("openai:some key").is_exact is False
    assert [one.limiter for one in client.limits.list()] == ["openai"]
    client.limits.delete("openai")
    assert client.limits.list() == []


def test_an_unknown_limit_lists_the_known_ones(client: Client) -> None:
    """A misspelt name is found at once."""
    client.limits.set("openai", rate="100/min")

    with raises_code("limit-not-found", match="openai"):
        client.limits.get("opneai")
    with raises_code("limit-not-found", match="openai"):
        client.limits.delete("opneai")


@pytest.mark.parametrize("seconds", [0, -1, float("inf"), "soon", True, timedelta(days=400)])
def test_an_invalid_pause_duration_is_refused(client: Client, seconds: Any) -> None:
    """A duration must be positive and bounded; an indefinite pause has none."""
    with raises_code("invalid-limit"):
        client.limits.pause("openai", seconds)


def test_a_pause_is_listed_until_it_is_resumed(client: Client) -> None:
    """A name can be paused without a limit of that name."""
    client.limits.pause("openai")
    client.limits.pause("slow", timedelta(minutes=1))
    paused = {view.limiter: view.paused_ms for view in client.limits.list()}

    assert paused["openai"] is None
    assert 0 < (paused["slow"] or 0) <= 60_000
    client.limits.resume("openai")
    client.limits.resume("slow")
    assert client.limits.list() == []


def test_tasks_of_one_limit_go_to_one_shard(sharded_url: str) -> None:
    """One shard can enforce the limit for all of them."""
    with coordq.connect(sharded_url) as client:
        client.limits.set("openai", concurrency=3)
        handles = [
            client.tasks.enqueue("job", limits=[f"openai:{key}"]) for key in "ab" for _ in range(8)
        ]

        taken = Counter(one.spec.limits for one in claim_all(client))

        assert taken == {("openai:a",): 3, ("openai:b",): 3}
        assert len({shard_of(handle.id) for handle in handles}) <= 2
        assert client.limits.get("openai:a").running == 3
        assert client.limits.get("openai:b").waiting == 5


def test_shards_share_the_limit_of_a_queue(sharded_url: str) -> None:
    """Shard 0 counts for all, and `get` adds up those that wait."""
    with coordq.connect(sharded_url) as client:
        client.limits.set("queue:default", concurrency=8)
        client.tasks.enqueue_many([("job", {})] * 40)

        assert len(ShardedNamespace(client).claim_all()) == 8
        view = client.limits.get("queue:default")
        assert (view.running, view.waiting) == (8, 32)
        assert view.limit is not None
        assert view.limit.concurrency == 8
        client.limits.delete("queue:default")
        assert len(claim_all(client)) == 32


async def test_the_async_client_behaves_the_same(url: str) -> None:
    """Each method is called once."""
    async with coordq.connect_async(url) as client:
        await client.limits.set("openai", quota="5/day")
        await client.limits.pause("openai", 60)

        (view,) = await client.limits.list()
        assert view.paused_ms
        await client.limits.resume("openai")
        assert (await client.limits.get("openai")).paused_ms == 0
        await client.limits.delete("openai")


def test_a_limit_is_set_for_a_key_that_is_stored_encoded(client: Client) -> None:
    """The name is encoded once."""
    assert client.limits.set("api:São Paulo", concurrency=1).limiter == "api:São Paulo"


def test_why_names_the_limit_that_a_task_waits_for(client: Client) -> None:
    """The task is still ready, so its state does not say why it waits."""
    agent = coordq.Agent("caller")

    @agent.task
    def job() -> None: ...

    @agent.task
    def other() -> None: ...

    client.limits.set("task:job", concurrency=1)
    client.limits.pause("openai")
    client.tasks.enqueue("job")
    claim_all(client)
    waiting = client.tasks.enqueue("job")
    paused = client.tasks.enqueue("other", limits=["openai"])
    assert claim_all(client) == []

    with InProcessWorker(client, agent):
        sentence = "limit 'task:job', which allows 1 at once: it is the next of 1 that wait there"
        wait_until(lambda: sentence in client.tasks.why(waiting.id))
        wait_until(lambda: "coordq queue limit resume" in client.tasks.why(paused.id))

    assert waiting.describe().state == "ready"


@pytest.mark.integration
def test_a_rate_limited_handler_holds_back_other_tasks(client: Client) -> None:
    """It spends no attempt, and the limit needs no settings."""
    client.limits.set("weather", unlimited=True)
    agent = coordq.Agent("caller")

    @agent.task(limits=["weather"])
    def call(*, is_refused: bool) -> None:
        if is_refused:
            raise coordq.RateLimited(retry_after=3600)

    with InProcessWorker(client, agent):
        first = call.enqueue(client, is_refused=True)
        wait_until(lambda: first.describe().state == "scheduled")
        other = call.enqueue(client, is_refused=False)
        wait_until(lambda: "is paused for another" in client.tasks.why(other.id))
        client.limits.resume("weather")
        other.result(timeout=60)

    assert first.describe().attempt == 0


def test_the_start_of_a_waiting_task_is_estimated_by_the_rate(client: Client) -> None:
    """Each task before it adds the time between two starts."""
    view = replace(client.limits.set("api", rate="4/min"), next_start_ms=100)

    assert LimitWait(2, view).starts_in_ms == 30_100
    assert LimitWait(2, replace(view, next_start_ms=None)).starts_in_ms is None


def test_a_timedelta_keeps_its_days(client: Client) -> None:
    """As the period of a quota, and as the length of a pause."""
    client.limits.set("api", quota=(5, timedelta(days=2)))
    client.limits.pause("api", timedelta(days=2))

    view = client.limits.get("api")

    assert view.limit is not None
    assert view.limit.quota == (5.0, 172_800.0)
    assert view.paused_ms == pytest.approx(172_800_000, rel=0.1)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"concurrency": 9}, "5 in 1 s (up to 3 at once); 9 at once, else skip"),
        ({"quota": "7/s"}, "5 in 1 s (up to 3 at once); 2 at once, else skip; 7 units in 1 s"),
        ({"rate": None}, "2 at once, else skip"),
        ({"concurrency": None}, "5 in 1 s (up to 3 at once)"),
        ({"window": "sliding"}, "5 in any 1 s; 2 at once, else skip"),
        ({"ordered": True}, "5 in 1 s (up to 3 at once); 1 at once, in order"),
    ],
)
def test_setting_a_limit_again_changes_only_what_is_given(
    client: Client, changes: dict[str, Any], expected: str
) -> None:
    """Whoever raises a rate must not remove a cap on the concurrency by accident."""
    client.limits.set("api", rate="5/s", burst=3, concurrency=2, on_conflict="skip")

    limit = client.limits.set("api", **changes).limit

    assert limit is not None
    assert limit.describe() == expected


async def test_concurrent_changes_of_a_limit_all_count(url: str) -> None:
    """Each of them reads the limit before any has written it."""
    changes: list[dict[str, Any]] = [{"rate": "5/s"}, {"concurrency": 2}, {"quota": "7/s"}]
    async with coordq.connect_async(url) as client:
        await asyncio.gather(*[client.limits.set("api", **change) for change in changes])

        limit = (await client.limits.get("api")).limit

    assert limit is not None
    assert limit.describe() == "5 in 1 s; 2 at once; 7 units in 1 s"


def test_the_command_keeps_and_removes_settings(shell: Shell) -> None:
    """A flag that is not given must not count as switched off."""
    command = ("queue", "limit", "set", "chat")
    shell(*command, "--ordered", "--quota", "7/s")

    assert shell.line(*command, "--rate", "5/s", "--quota", "none").endswith(
        "allows 5 in 1 s; 1 at once, in order"
    )
    assert shell.line(*command, "--no-ordered").endswith("allows 5 in 1 s")


def test_a_limit_for_a_key_warns_of_the_general_settings_that_it_lacks(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """A quota for one tenant would otherwise lift its concurrency unnoticed."""
    client.limits.set("tenant", concurrency=10)

    client.limits.set("tenant:a", concurrency=50)
    client.limits.set("tenant:b", quota="7/s", concurrency=None)
    client.limits.set("tenant:c", quota="7/s")

    (warning,) = caplog.messages
    assert "'tenant:c'" in warning
    assert "`concurrency`" in warning


def test_a_call_that_drops_a_declared_limit_gets_a_warning(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Another key of the same limit is no mistake, and neither is an empty list."""
    agent = coordq.Agent("a")

    @agent.task(limits=["search", "model:small"])
    def research() -> None: ...

    research.options(limits=[])
    research.options(limits=["search", "model:large"])
    assert caplog.messages == []

    research.options(limits=["model:large"])
    with InProcessWorker(client, agent):
        wait_until(client.catalog.list)
    client.tasks.enqueue("research", limits=["search"])

    with_function, by_name = caplog.messages
    assert "'search' does not apply" in with_function
    assert "'model:small' does not apply" in by_name


def test_the_earlier_name_of_a_quota_names_the_new_one(client: Client) -> None:
    """Tasks have an option `budget`, so it is the first guess for a limit too."""
    with raises_code("invalid-limit", match="use quota="):
        client.limits.set("tenant:acme", budget="2000/day")


IDLE = LimitView(
    limiter="once",
    limit=None,
    is_exact=True,
    paused_ms=0,
    running=1,
    spent=0,
    waiting=0,
    tokens=None,
    next_start_ms=0,
)


def test_the_limit_of_unique_keys_is_added_up_over_the_shards() -> None:
    """Each shard keeps it for its own keys. Only a shard on which tasks wait says for how long."""
    blocked = replace(IDLE, waiting=2, next_start_ms=None)
    paused = replace(IDLE, waiting=1, paused_ms=500, next_start_ms=500)

    (view,) = merge_limits([IDLE, paused, blocked])

    assert (view.running, view.waiting, view.paused_ms, view.next_start_ms) == (3, 3, 500, 500)
    assert merge_limits([paused, replace(IDLE, paused_ms=None)])[0].paused_ms is None


@pytest.mark.parametrize("settings", [None, {"concurrency": 1}])
def test_without_a_rate_all_waiting_tasks_start_when_a_pause_ends(settings: Any) -> None:
    """A name can be paused although it has no limit."""
    view = replace(IDLE, limit=settings and make_limit("api", **settings), next_start_ms=500)

    assert LimitWait(7, view).starts_in_ms == 500


def test_the_keys_of_a_limit_are_not_suggested_as_limits(client: Client) -> None:
    """There may be thousands, and nobody has set them."""
    client.limits.set("api", concurrency=1)
    client.tasks.enqueue_many([("job", {})] * 2, limits=["api:a"])
    claim_all(client)

    with raises_code("limit-not-found", match=r"there are: api\.$"):
        client.limits.get("other")

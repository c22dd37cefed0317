"""A task or step waits for a limit that it names, until that limit has been set."""

from __future__ import annotations

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.errors import Conflict, InvalidInput
from coordq.testing import InlineRunner, InProcessWorker, run_burst
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

agent = Agent("bank")


@agent.task(limits=["account:{account}"])
def deposit(account: int) -> int:
    return account


@agent.task
async def ask_model(ctx: Context) -> int:
    return await ctx.step.options(limits=["openai"])("ask", int)


def test_a_task_waits_until_its_limit_is_set(client: Client) -> None:
    handle = deposit.enqueue(client, 17)
    run_burst(client, agent)

    assert handle.describe().state == "ready"
    assert "never set. Run `coordq queue limit set account`" in client.tasks.why(handle.id)

    client.limits.set("account", concurrency=1)
    run_burst(client, agent)
    assert handle.result(30) == 17


@pytest.mark.integration
@pytest.mark.parametrize("settings", [{"unlimited": True}, {"ordered": True}, {"rate": "9/s"}])
def test_any_setting_releases_the_tasks_on_several_shards(
    sharded_url: str, settings: dict[str, object]
) -> None:
    with coordq.connect(sharded_url) as client, InProcessWorker(client, agent):
        # Unique keys spread the tasks over the shards, which an ordered limit does not allow.
        keys = [None if "ordered" in settings else f"key {number}" for number in range(8)]
        handles = [deposit.options(unique=key).enqueue(client, n) for n, key in enumerate(keys)]
        wait_until(lambda: sum(view.waiting for view in client.limits.list()) == 8)

        client.limits.set("account", **settings)

        assert [handle.result(30) for handle in handles] == list(range(8))


@pytest.mark.integration
def test_a_step_waits_until_its_limit_is_set(client: Client, shell: Shell) -> None:
    with InProcessWorker(client, agent):
        handle = ask_model.enqueue(client)
        wait_until(lambda: "never set" in client.tasks.why(handle.id))
        assert "a limit that was never set: openai" in " ".join(shell("doctor").stdout.split())

        assert shell.line("queue", "limit", "set", "openai", "--unlimited").endswith("anything")

        assert handle.result(30) == 0


def test_a_claim_by_id_waits_too(client: Client) -> None:
    with pytest.raises(Conflict):
        client.tasks.claim(deposit.enqueue(client, 17).id, me="ann")


@pytest.mark.integration
def test_a_deleted_limit_holds_nothing_back(client: Client) -> None:
    client.limits.set("account", concurrency=1)
    client.limits.delete("account")
    handle = deposit.enqueue(client, 17)

    run_burst(client, agent)

    assert handle.describe().state == "succeeded"


def test_unlimited_and_other_settings_replace_each_other(client: Client) -> None:
    def allowed(**settings: object) -> str:
        limit = client.limits.set("account", **settings).limit
        return limit.describe() if limit else ""

    assert allowed(concurrency=2, on_conflict="skip") == "2 at once, else skip"
    assert allowed(unlimited=True) == "anything"
    assert allowed(concurrency=1) == "1 at once"
    with pytest.raises(InvalidInput, match="no other setting"):
        allowed(unlimited=True, concurrency=1)


def test_an_inline_runner_needs_no_limits() -> None:
    with InlineRunner():
        assert deposit.delay(17).describe().state == "succeeded"
        assert ask_model.delay().describe().state == "succeeded"

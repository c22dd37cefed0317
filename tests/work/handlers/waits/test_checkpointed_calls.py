"""Waits and spawns keep their identity around checkpoints, kills and deploys."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Snooze
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

agent = Agent("checkpointed")
deployed: dict[str, Any] = {}
children: list[Any] = []


@agent.task(max_attempts=1)
async def run(ctx: Context) -> Any:
    """Runs the deployed code."""
    return await deployed["handler"](ctx)


@agent.task
async def child(n: int) -> int:
    """Records its run."""
    children.append(n)
    return n


def deploy(body: str, *, interrupt: bool = False) -> None:
    """Replace the handler. interrupt: each `save` ends the run, as a kill would."""

    async def save(ctx: Context, state: Any) -> None:
        await ctx.checkpoint(state)
        if interrupt:
            raise Snooze(0)

    deployed["save"] = save
    lines = "got = list(ctx.state or [])\n" + textwrap.dedent(body) + "\nreturn got"
    exec("async def handler(ctx):\n" + textwrap.indent(lines, "    "), deployed)  # noqa: S102 - our own text


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client with a worker."""
    children.clear()
    with coordq.connect(redis_url, namespace=namespace) as made, InProcessWorker(made, agent):
        yield made


def approve(client: Client, task_id: str, *values: int) -> None:
    """Give these approvals, and wait until the task asks again or has ended."""
    for value in (*values, None):
        wait_until(
            lambda: client.tasks.get(task_id).state in ("suspended", "succeeded", "failed"),
            what="the end of a run",
        )
        if value is not None:
            client.tasks.approve(task_id, value=value)


HANDLERS = {
    "loop": """
        for _ in range(len(got), 3):
            got.append(CALL)
            await save(ctx, got)""",
    "condition of a loop": """
        while len(got := [*got, CALL]) < 3:
            await save(ctx, got)""",
    "recursion": """
        if len(got) < 3:
            await save(ctx, [*got, CALL])
            return await handler(ctx)""",
    "left out": """
        if not got:
            await save(ctx, got := [CALL])
        got.append(CALL)
        got.append(CALL)""",
    "passed again": """
        got = []
        for _ in range(2):
            got.append(CALL)
        if not ctx.state:
            await save(ctx, got)
        got.append(CALL)""",
    "before a loop": """
        saved, got = got, []
        got = [CALL, *saved[1:]]
        while len(got) < 3:
            await save(ctx, got := [*got, CALL])""",
}
SPAWN = "await ctx.wait_for(await ctx.spawn('child', {'n': len(got)}))"


@pytest.mark.integration
@pytest.mark.parametrize("interrupt", [False, True])
@pytest.mark.parametrize("shape", HANDLERS)
def test_three_calls_get_three_answers(client: Client, shape: str, *, interrupt: bool) -> None:
    """Wherever the checkpoint is, none is used twice and none is asked for twice."""
    for call in ("await ctx.wait_approval('go')", SPAWN):
        deploy(HANDLERS[shape].replace("CALL", call), interrupt=interrupt)
        handle = run.enqueue(client)
        if call != SPAWN:
            approve(client, handle.id, 0, 1, 2)

        assert handle.result(30) == [0, 1, 2]
    assert children == [0, 1, 2]


def test_a_loop_that_starts_over_spawns_nothing_twice(client: Client) -> None:
    """It looks like one that continues, but for the arguments."""
    body = """
        for n in range(3):
            await ctx.wait_for(await ctx.spawn('child', {'n': n}))
            if n not in got:
                await save(ctx, got := [*got, n])"""
    deploy(body, interrupt=True)

    assert run.enqueue(client).result(30) == children == [0, 1, 2]


@pytest.mark.parametrize(
    ("rounds", "key", "interrupt"),
    [
        ("range(3)", "f'go {n}'", True),
        ("range(len(got), 3)", "f'go {ctx.name}'", True),
        ("range(len(got), 3)", "f'go {n % 2}'", False),
    ],
)
def test_computed_keys_get_one_approval_in_each_round(
    client: Client, rounds: str, key: str, *, interrupt: bool
) -> None:
    """With a key for each round, a loop may also start over."""
    body = f"""
        for n in {rounds}:
            answer = await ctx.wait_approval({key})
            if n == len(got):
                await save(ctx, got := [*got, answer])"""
    deploy(body, interrupt=interrupt)
    handle = run.enqueue(client)

    approve(client, handle.id, 0, 1, 2)

    assert handle.result(30) == [0, 1, 2]


def test_equal_children_in_a_checkpointed_loop_need_keys(client: Client) -> None:
    """Otherwise a later round would silently get the child of the first."""
    deploy(HANDLERS["loop"].replace("CALL", "await ctx.spawn('child', {'n': 0})"))

    with pytest.raises(TaskFailed, match="its own key="):
        run.enqueue(client).result(30)


def test_a_loop_goes_on_after_a_deploy(client: Client) -> None:
    """Approvals with a key stay valid, before the loop and in it."""
    loop = textwrap.dedent(HANDLERS["loop"]).replace("CALL", "await ctx.wait_approval('go')")
    deploy("await ctx.wait_approval('begin')" + loop)
    handle = run.enqueue(client)
    approve(client, handle.id, 9, 0)

    deploy("print(await ctx.wait_approval('begin'))" + loop, interrupt=True)

    approve(client, handle.id, 1, 2)
    assert handle.result(30) == [0, 1, 2]


ASK = "got.append(await ctx.wait_approval())\n"


@pytest.mark.parametrize(("added", "result"), [(ASK, [1, 2]), ("# a comment\n\n", [0])])
def test_an_approval_without_a_key_holds_for_the_code_that_asked(
    client: Client, added: str, result: list[int]
) -> None:
    """Nothing says which of two is the old one, so both are asked for."""
    deploy(ASK)
    handle = run.enqueue(client)
    approve(client, handle.id)

    deploy(added + ASK)

    approve(client, handle.id, *range(result[-1] + 1))
    assert handle.result(30) == result

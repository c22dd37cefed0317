"""Whoever looks at a held task, or at something that waits for it, learns why and how to go on."""

from __future__ import annotations

from coordq import Client, Context
from tests.work.handlers.deploys.releases import problem_of, run


def test_the_problem_has_no_secret_of_the_task(client: Client) -> None:
    """It quotes the error that the handler was handling, and `why` prints it."""

    async def asking(ctx: Context, api_key: str) -> None:
        await ctx.wait_approval("refund", proposal=len(api_key))

    async def failing(ctx: Context, api_key: str) -> None:
        try:
            int(api_key)
        except ValueError:
            await ctx.step("report", str, "failed")

    handle = client.tasks.enqueue("job", {"api_key": "sk-0123456789"})
    run(client, handle, asking)
    client.tasks.approve(handle.id)

    problem = problem_of(run(client, handle, failing))

    assert "while it handled ValueError" in problem
    assert "sk-0123456789" not in problem

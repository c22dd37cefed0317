"""Tasks whose arguments, options and results a type checker can follow."""

import coordq

agent = coordq.Agent("counter")
URGENT: coordq.TaskOptionsDict = {"priority": "high", "timeout": 30}


@agent.task(max_attempts=3)
async def count_later(ctx: coordq.Context, text: str) -> int:
    await ctx.sleep(1)  # without `await`, this is a type error
    return len(text)


@agent.task
def count(ctx: coordq.SyncContext, text: str) -> int:
    ctx.sleep(1)
    return len(text)


def count_urgently(client: coordq.Client, text: str) -> int:
    handle = count.options(**URGENT).enqueue(client, text)
    return handle.result(timeout=60)

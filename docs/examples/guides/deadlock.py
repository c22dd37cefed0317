import coordq

agent = coordq.Agent("writer")


@agent.task(limits=["model"])
async def outline() -> str:
    return "1. Introduction"


@agent.task(limits=["model"])
async def article(ctx: coordq.Context) -> str:
    with coordq.allow_blocking_waits():
        return str(await ctx.client.tasks.run("outline"))

import asyncio

import coordq

agent = coordq.Agent("exports")


@agent.task
async def export(ctx: coordq.Context, pages: int) -> str:
    for page in range(ctx.state or 0, pages):
        if ctx.draining:
            await ctx.checkpoint(page)
            raise coordq.Snooze(0)  # another worker goes on with this page
        await asyncio.sleep(0.1)  # stands for the real work
    return f"exported {pages} pages"


if __name__ == "__main__":
    from coordq.testing import FakeContext

    try:
        asyncio.run(export(FakeContext(draining=True), 3))
    except coordq.Snooze:
        print("left to another worker")
    print(asyncio.run(export(FakeContext(state=2), 3)))

import coordq

agent = coordq.Agent("researcher")


@agent.task
async def search(page: int) -> str:
    return f"page {page}"


@agent.task
async def research(ctx: coordq.Context) -> list[str]:
    pages = []
    for page in range(3):
        child = await ctx.spawn(search, {"page": page})
        pages.append(await ctx.wait_for(child))
    return pages

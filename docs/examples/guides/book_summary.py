import coordq

agent = coordq.Agent("reader")


@agent.task
async def summarize(chapter: str) -> str:
    return chapter.partition(".")[0]


@agent.task
async def summarize_book(ctx: coordq.Context, chapters: list[str]) -> str:
    children = [await ctx.spawn(summarize, {"chapter": one}) for one in chapters]
    return " / ".join(await ctx.wait_for(children))


if __name__ == "__main__":
    chapters = ["They meet. It rains.", "They part. It snows."]
    print(summarize_book.delay(chapters).result(timeout=60))

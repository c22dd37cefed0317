from coordq import Agent, Context

agent = Agent("texts")


@agent.task
async def shorten(ctx: Context, text: str, words: int = 3) -> str:
    """Returns the first words of a text."""
    kept = text.split()[:words]
    for word in kept:
        await ctx.emit(word)
    return " ".join(kept)

import coordq

agent = coordq.Agent("reports")


@agent.task(result_ttl=5, backoff=coordq.Backoff.fixed(0))
async def summarize(ctx: coordq.Context, topic: str) -> str:
    ctx.spend(400)  # the tokens of a model
    if ctx.attempt == 1:
        raise ConnectionError("the model is overloaded")
    return f"All about {topic}."

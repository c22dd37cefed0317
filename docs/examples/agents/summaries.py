import coordq
from coordq.errors import WaitTimeout

agent = coordq.Agent("summarizer")


async def ask_model(ctx: coordq.Context, text: str) -> str:
    answer, tokens = f"A summary of {text}", 3500  # call your model here
    ctx.spend(tokens)
    return answer


@agent.task
async def summarize(ctx: coordq.Context, texts: list[str]) -> list[str]:
    limited = ctx.step.options(limits=["openai"], cost=4000)
    return [await limited("ask", ask_model, ctx, text) for text in texts]


if __name__ == "__main__":
    coordq.get_client().limits.set("openai", quota="10000/hour", concurrency=20)
    print(summarize.delay(["a", "b"]).result(timeout=60))
    try:
        summarize.delay(["c"]).result(timeout=0.5)
    except WaitTimeout:
        print("The third call has to wait")

import coordq

agent = coordq.Agent("writer")


async def ask_model(ctx: coordq.Context, question: str) -> str:
    pieces = []
    for piece in ["Paris ", "is ", "the ", "capital."]:  # read your model's stream here
        await ctx.emit(piece)
        pieces.append(piece)
    return "".join(pieces)


@agent.task
async def answer(ctx: coordq.Context, question: str) -> str:
    return await ctx.step("ask", ask_model, ctx, question)


if __name__ == "__main__":
    handle = answer.delay("What is the capital of France?")
    for item in handle.stream(timeout=60):
        if item.kind == "chunk":
            print(item.chunk, end="", flush=True)
        elif item.kind == "end":
            print(f" [{item.state}]")

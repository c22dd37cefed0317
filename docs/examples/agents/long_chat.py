from datetime import timedelta

import coordq

agent = coordq.Agent("assistant")
TURNS_PER_ROUND = 2  # about 50 in a real chat


async def ask_model(history: list[str], message: str) -> str:
    return f"{message}: I know {len(history)} earlier messages"


@agent.task
async def chat(ctx: coordq.Context, chat_id: int, history: list[str]) -> None:
    for _ in range(TURNS_PER_ROUND):
        message = await ctx.wait_signal(f"chat.{chat_id}")
        if message == "bye":
            return
        answer = await ctx.step("answer", ask_model, history, message)
        await ctx.emit(answer)
        history += [message, answer]
    await ctx.continue_as_new({"chat_id": chat_id, "history": history[-100:]})


if __name__ == "__main__":
    with coordq.connect() as client:
        handle = chat.options(unique="chat.7").enqueue(client, 7, [])
        for text in ("one", "two", "three", "four", "five", "bye"):
            client.tasks.signal("chat.7", text, ttl=timedelta(days=1))
        for item in handle.stream():
            if item.kind == "chunk":
                print(item.chunk)

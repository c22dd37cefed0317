import sys

from openai import AsyncOpenAI

import coordq
from coordq.integrations.any_agent import durable_models

chair = coordq.Agent("chair")
bull = coordq.Agent("bull")
bear = coordq.Agent("bear")


@chair.task(budget=20_000)
async def debate(ctx: coordq.Context, thesis: str) -> str:
    session = await ctx.client.sessions.open(
        participants=["bull", "bear"], order="round-robin", first_turn=thesis
    )
    turns = await ctx.wait_for(session)
    return str(turns[-1].body)


async def speak(ctx: coordq.Context, model: str, side: str, last_turn: str) -> None:
    prompt = f"Argue {side} the thesis, or say AGREED. The last turn was: {last_turn}"
    async with AsyncOpenAI() as openai:
        with durable_models(emit=True):
            answer = await openai.chat.completions.create(
                model=model, messages=[{"role": "user", "content": prompt}]
            )
    text = answer.choices[0].message.content or ""
    await ctx.session.say(text, close="AGREED" in text)


@bull.on(kind="your-turn", durable=True)
async def support(ctx: coordq.Context, body: str) -> None:
    await speak(ctx, "gpt-5", "for", body)


@bear.on(kind="your-turn", durable=True)
async def oppose(ctx: coordq.Context, body: str) -> None:
    await speak(ctx, "gpt-5-mini", "against", body)


if __name__ == "__main__":
    with coordq.connect() as client:
        handle = debate.options(tenant="acme").enqueue(client, sys.argv[1])
        job = client.jobs.get(handle.id)
        for item in job.stream():
            if item.kind == "chunk":
                print(f"{item.agent}: {item.chunk}")
        for group in job.cost(by=["agent", "model"]).groups:
            print(group.agent, group.model, group.tokens)

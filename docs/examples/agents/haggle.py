import coordq

market = coordq.Agent("market")
seller = coordq.Agent("seller")
buyer = coordq.Agent("buyer")


@market.task
async def haggle(ctx: coordq.Context, price: int) -> list[str]:
    session = await ctx.client.sessions.open(
        participants=["buyer", "seller"], order="round-robin", first_turn=price, max_turns=20
    )
    turns = await ctx.wait_for(session)
    return [f"{turn.speaker}: {turn.body}" for turn in turns[1:]]


@buyer.on(kind="your-turn", durable=True)
async def bid(ctx: coordq.Context, body: int) -> None:
    is_cheap = body <= 80
    await ctx.session.say("Deal." if is_cheap else body - 20, close=is_cheap)


@seller.on(kind="your-turn", durable=True)
async def counter(ctx: coordq.Context, body: int) -> None:
    await ctx.session.say(body + 10)


if __name__ == "__main__":
    print(*haggle.delay(100).result(timeout=60), sep="\n")

import coordq

agent = coordq.Agent("shop")


async def charge_card(cents: int) -> str:
    raise ConnectionError("the bank does not answer")


async def charge_wallet(cents: int) -> str:
    return f"paid {cents} cents from the wallet"


@agent.task
async def checkout(ctx: coordq.Context, cents: int) -> str:
    try:
        return await ctx.step.options(max_attempts=1)("card", charge_card, cents)
    except ConnectionError:
        return await ctx.step("wallet", charge_wallet, cents)


if __name__ == "__main__":
    with coordq.connect() as client:
        handle = checkout.enqueue(client, 500)
        print(handle.result(timeout=60))
        print([(step.key, step.status) for step in client.tasks.steps(handle.id)])

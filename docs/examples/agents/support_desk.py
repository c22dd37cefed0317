import coordq

support = coordq.Agent("support")
payments = coordq.Agent("payments")


def find_price(order: int) -> int:
    return {17: 450}[order]


@payments.on(durable=True, max_attempts=3)
async def refund(ctx: coordq.Context, order: int) -> str:
    cents = await ctx.step("price", find_price, order)
    if cents > 10_000:
        await ctx.wait_approval("refund", proposal=cents)
    return f"{ctx.name} refunded {cents} cents for {ctx.message.sender}"


@support.task
async def complain(ctx: coordq.Context, order: int) -> str:
    return str(await ctx.ask("payments", {"order": order}, timeout="2d"))


if __name__ == "__main__":
    print(complain.delay(17).result(timeout=60))

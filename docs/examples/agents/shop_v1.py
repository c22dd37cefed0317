import coordq

agent = coordq.Agent("shop")


def pay(order: int) -> str:
    return f"refunded order {order}"


@agent.task
async def refund(ctx: coordq.Context, order: int) -> str:
    await ctx.wait_approval("refund")
    return await ctx.step("pay", pay, order)

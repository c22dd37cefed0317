import coordq

agent = coordq.Agent("shop")


def check_for_fraud(order: int) -> None:
    pass  # raise coordq.Reject if the order looks suspicious


def pay(order: int) -> str:
    return f"refunded order {order}"


@agent.task
async def refund(ctx: coordq.Context, order: int) -> str:
    await ctx.step("fraud check", check_for_fraud, order)
    await ctx.wait_approval("refund")
    return await ctx.step("pay", pay, order)

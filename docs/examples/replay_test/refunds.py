import coordq

agent = coordq.Agent("shop")


def look_up(order: int) -> int:
    return 40


def pay(order: int, amount: int) -> None:
    print(f"paid {amount} for order {order}")


@agent.task
def refund(ctx: coordq.SyncContext, order: int) -> None:
    amount = ctx.step("look up", look_up, order)
    ctx.wait_approval("refund", proposal={"amount": amount})
    ctx.step("pay", pay, order, amount)

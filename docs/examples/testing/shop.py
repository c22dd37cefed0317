import coordq

agent = coordq.Agent("shop")


@agent.task
def confirm(ctx: coordq.SyncContext, order: int) -> str:
    ctx.log(f"confirming order {order}")
    return f"order {order} is confirmed"


def place_order(order: int) -> str:
    with coordq.connect() as client:
        return confirm.enqueue(client, order).id

"""The tasks. `coordq worker ./workers` runs them; the web application imports them to enqueue."""

from typing import Annotated

from coordq import INJECTED, Agent, Context, Depends, Flow, Reject, SyncContext
from shop.orders import PRICES, Bank, Order

agent = Agent("refunds")


@agent.task
def add_up(ctx: SyncContext, order: Order) -> int:
    cents = 0
    for done, item in enumerate(order.items, 1):
        if item not in PRICES:
            raise Reject(f"we never sold {item}")  # another attempt would not help
        cents += PRICES[item]
        ctx.progress(done, len(order.items), item)
    return cents


@agent.task(queue="payments")
async def pay(
    ctx: Context, cents: int, bank: Annotated[Bank, Depends(Bank, scope="worker")] = INJECTED
) -> str:
    return await bank.pay(cents, idempotency_key=ctx.idempotency_key)


@agent.task(schedule=2)  # seconds, so that you see it; "0 9 * * *" is every morning
async def count_open_refunds(ctx: Context) -> int:
    return len(await ctx.client.flows.list(name="refund", state="running"))


def refund_flow(order: Order) -> Flow:
    flow = Flow("refund")
    cents = flow.task(add_up, {"order": order})
    review = flow.approval("review", f"Refund order {order.number}?", after=cents)
    flow.task(pay, {"cents": cents}, after=review)
    return flow

from datetime import timedelta

import coordq

agent = coordq.Agent("shop")


@agent.task
async def await_payment(ctx: coordq.Context, order: int) -> str:
    first = await ctx.wait_first(
        signals=[f"paid.{order}", f"withdrawn.{order}"],
        approvals={"ship on credit": {"order": order}},
        timeout=timedelta(days=3),
    )
    if first.kind == "timeout":
        return "not paid in time"
    if first.kind == "approval":
        return f"credit granted by {first.value.by}"
    if first.name == f"withdrawn.{order}":
        return "withdrawn"
    return f"paid by {first.value}"

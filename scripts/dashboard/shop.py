"""The agents of a small shop, whose tasks fill the dashboard's pages."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import coordq
from coordq import Context

ANSWER: Final = (
    "Demand for refurbished phones grew in all three markets. Germany leads by volume, while "
    "Spain has the highest margin. Returns are the main cost, and most of them name the battery."
)
MARKETS: Final = ("Germany", "Spain")

backend = coordq.Agent("backend", role="service", capabilities=["payments", "mail"])
analyst = coordq.Agent("analyst", role="researcher", capabilities=["search", "writing"])


@backend.task(queue="mail")
async def send_receipt(order: int) -> dict[str, Any]:
    """Succeeds at once."""
    return {"order": order, "delivered": True}


@backend.task(queue="payments", max_attempts=1)
async def charge_card(ctx: Context, order: int, amount: float) -> None:
    """Fails, for most orders with the same error."""
    ctx.log(f"charging {amount:.2f} EUR for order {order}")
    if amount < 0:
        raise ValueError(f"The amount of order {order} is negative: {amount}")
    raise ConnectionError(f"The payment gateway answered 503 for order {order}")


@backend.task(max_attempts=1)
async def sync_contact(contact: dict[str, str]) -> str:
    """Fails for a contact without an address."""
    return contact["email"]


@backend.task
async def export_orders(ctx: Context, month: str) -> None:
    """Runs until it is cancelled."""
    ctx.progress(6_400, 10_000, f"6,400 orders of {month} are written")
    await asyncio.Event().wait()


@backend.task
async def prepare(item: str = "") -> str:
    """A node of a flow that succeeds at once."""
    return item


async def _call_model(ctx: Context, seconds: float, tokens: int, answer: str = "") -> str:
    for word in answer.split():
        await ctx.emit(word + " ")
    await asyncio.sleep(seconds)
    ctx.spend(tokens)
    ctx.log(f"the model used {tokens:,} tokens")
    return answer or "done"


@analyst.task
async def check_facts(ctx: Context, market: str) -> str:
    """Asks a model once."""
    return await ctx.step("verify", _call_model, ctx, 0.2, 300 * len(market))


@analyst.task
async def write_report(ctx: Context, topic: str) -> str:
    """Researches in steps, and publishes when a person has approved the draft."""
    await ctx.step("plan", _call_model, ctx, 0.12, 850)
    await asyncio.gather(
        ctx.step("search news", _call_model, ctx, 0.5, 2_400),
        ctx.step("search sales", _call_model, ctx, 0.3, 1_900),
    )
    draft = await ctx.step("draft", _call_model, ctx, 0.9, 11_200, ANSWER)
    checks = [await ctx.spawn("check_facts", {"market": market}, key=market) for market in MARKETS]
    for check in checks:
        await ctx.wait_for(check)
    proposal = {"title": topic, "channel": "#market-research", "text": draft}
    await ctx.wait_approval("publish", proposal=proposal, timeout=86_400)
    return draft


@analyst.task
async def refund(ctx: Context, order: int, amount: float) -> str:
    """Asks a person first, and returns the note."""
    proposal = {"order": order, "amount": amount, "reason": "The parcel arrived damaged."}
    note: str = (await ctx.wait_approval("refund", proposal=proposal)).note
    return note

"""The agent of a small shop. Run it with `coordq worker shop.py --health-port 8070`."""

from __future__ import annotations

import logging

from coordq import Agent, Context

agent = Agent("shop")
log = logging.getLogger("shop")


@agent.task
async def checkout(ctx: Context, order: int) -> str:
    """Charges the order in a task of its own, and tells other agents."""
    receipt: str = await ctx.wait_for(await ctx.spawn("charge", {"order": order}))
    await ctx.publish("orders.paid", {"order": order})
    return receipt


@agent.task
async def charge(order: int) -> str:
    """Stands for a call to a payment service."""
    log.info("charging order %d", order)
    return f"receipt-{order}"


@agent.on("orders.paid")
async def ship(order: int) -> None:
    """Stands for the warehouse."""
    log.info("shipping order %d", order)

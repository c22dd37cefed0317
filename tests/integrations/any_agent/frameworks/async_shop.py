"""The tools of shop.py as async functions."""

import asyncio

from coordq.integrations.any_agent import durable_tool

from .shop import SEARCH_S, record


@durable_tool
async def search(n: int) -> str:
    """Finds an order.

    Args:
        n: The number of the order.
    """
    await asyncio.sleep(SEARCH_S.get(n, 0))
    return record("search", n)


@durable_tool(approval=True)
async def refund(n: int) -> str:
    """Refunds an order.

    Args:
        n: The number of the order.
    """
    return record("refund", n)


async def price(n: int) -> str:
    """Tells the price of an order.

    Args:
        n: The number of the order.
    """
    return record("price", n)

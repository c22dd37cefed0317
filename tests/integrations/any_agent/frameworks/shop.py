"""The tools of every agent here. Each call adds a line to the file that EFFECTS names."""

import os
import time
from pathlib import Path

from coordq.integrations.any_agent import durable_tool

SEARCH_S = {1: 0.3}
"""One search is slow, so that parallel calls end in another order than in a replay."""


def record(tool: str, n: int) -> str:
    with Path(os.environ["EFFECTS"]).open("a") as file:
        file.write(f"{tool} {n}\n")
    return f"result of {tool} {n}"


@durable_tool
def search(n: int) -> str:
    """Finds an order.

    Args:
        n: The number of the order.
    """
    time.sleep(SEARCH_S.get(n, 0))
    return record("search", n)


@durable_tool(approval=True)
def refund(n: int) -> str:
    """Refunds an order.

    Args:
        n: The number of the order.
    """
    return record("refund", n)


def price(n: int) -> str:
    """Tells the price of an order.

    Args:
        n: The number of the order.
    """
    return record("price", n)

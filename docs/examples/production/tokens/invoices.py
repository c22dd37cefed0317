from coordq import Agent

agent = Agent("invoices")


@agent.task(budget=100)
async def total(prices: list[int]) -> int:
    """Adds up the prices of an invoice."""
    return sum(prices)

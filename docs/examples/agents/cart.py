import pydantic_ai

import coordq
from coordq.integrations.pydantic_ai import CoordqDurability


class Cart:
    def __init__(self) -> None:
        self.items: list[str] = []


agent = coordq.Agent("cart")
clerk = pydantic_ai.Agent("test", name="clerk", deps_type=Cart, capabilities=[CoordqDurability()])


@clerk.tool
async def add_cup(run: pydantic_ai.RunContext[Cart]) -> None:
    run.deps.items.append("cup")


@clerk.tool(requires_approval=True)
async def order(run: pydantic_ai.RunContext[Cart]) -> str:
    return f"ordered {run.deps.items}"


@agent.task
async def shop(message: str) -> list[str]:
    cart = Cart()
    await clerk.run(message, deps=cart)
    return cart.items  # ["cup"], even if another worker continued after the approval

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware

import coordq
from coordq.integrations.langchain import arun_agent

agent = coordq.Agent("support")


def refund(order: int) -> str:
    """Refunds an order."""
    return "refunded"


clerk = create_agent(
    "openai:gpt-5-mini",
    [refund],
    name="clerk",
    middleware=[HumanInTheLoopMiddleware({"refund": True})],
)


@agent.task
async def help_customer(message: str) -> str:
    state = await arun_agent(clerk, {"messages": [("user", message)]})
    return str(state["messages"][-1].text)

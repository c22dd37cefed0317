from smolagents import OpenAIModel, ToolCallingAgent, tool

import coordq
from coordq.integrations.any_agent import durable_models, durable_tool

agent = coordq.Agent("shop")


@tool  # the framework's own decorator
@durable_tool(approval=True)
def refund(order: int) -> str:
    """Refunds an order.

    Args:
        order: The number of the order.
    """
    return f"Order {order} is refunded."


@agent.task(budget=50_000)
def support(question: str) -> str:
    clerk = ToolCallingAgent(tools=[refund], model=OpenAIModel("gpt-5-mini"))
    with durable_models():
        return str(clerk.run(question))

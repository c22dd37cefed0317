"""DSPy's ReAct."""

import dspy

import coordq
from coordq.integrations.any_agent import durable_models

from . import async_shop, shop

agent = coordq.Agent("shop")


def new_model(url: str) -> dspy.LM:
    # The default engine does not use httpx, and an answer from DSPy's cache would not be stored.
    return dspy.LM("openai/gpt-4o", api_base=url, engine="litellm", cache=False)


@agent.task
def sync(url: str, question: str) -> str:
    clerk = dspy.ReAct("question -> answer", tools=[shop.search, shop.refund, shop.price])
    with durable_models(), dspy.context(lm=new_model(url)):
        return clerk(question=question).answer


@agent.task
async def in_async_task(url: str, question: str) -> str:
    clerk = dspy.ReAct(
        "question -> answer", tools=[async_shop.search, async_shop.refund, async_shop.price]
    )
    with durable_models(), dspy.context(lm=new_model(url)):
        return (await clerk.acall(question=question)).answer

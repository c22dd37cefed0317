"""A support agent with a scripted model, whose run is in the README's picture."""

from __future__ import annotations

import json
from itertools import count
from typing import Any, Final

import openai

import coordq
from benchmarks.provider import Json, Turn
from coordq.integrations.any_agent import durable_models, durable_tool

MODEL: Final = "gpt-5-mini"
QUESTION: Final = "Refund the orders whose parcels were damaged last week."
EXPIRED_CARD: Final = "A-1041"

agent = coordq.Agent("support")


def find_order(order: str) -> dict[str, Any]:
    """Looks up an order."""
    return {"order": order, "item": "Refurbished phone", "paid": 249.0, "parcel": "damaged"}


def refund(order: str, amount: float, method: str) -> str:
    """Pays an order back, to the card or as a voucher."""
    if order == EXPIRED_CARD and method == "card":
        raise ValueError("The customer's card has expired.")
    return f"Refunded {amount:.2f} EUR for {order} by {method}."


def next_turn(request: Json, turns: int = 30) -> Turn:
    """Stands in for the model. It calls a tool in each of `turns` turns, and then answers."""
    planned: list[Turn] = []
    numbers = count(1041)
    while len(planned) < turns:
        order = f"A-{next(numbers)}"
        args = {"order": order, "amount": 249.0, "method": "card"}
        planned += [
            (f"I will look up order {order}.", [("find_order", {"order": order})]),
            ("The parcel was damaged, so the customer gets a full refund.", [("refund", args)]),
        ]
        if order == EXPIRED_CARD:
            voucher = args | {"method": "voucher"}
            planned += [("The card has expired. I will send a voucher.", [("refund", voucher)])]
    done = sum(message["role"] == "tool" for message in request["messages"])
    return planned[done] if done < turns else ("All damaged orders are refunded.", [])


def answer(url: str, question: str, *, stream: bool = False) -> str:
    """Runs the agent's loop with OpenAI's client."""
    tools: Json = {tool.__name__: durable_tool(tool) for tool in (find_order, refund)}
    messages: list[Any] = [{"role": "user", "content": question}]
    with openai.OpenAI(base_url=url, api_key="none") as sdk, durable_models():
        while True:
            message = _ask(sdk.chat.completions, messages, stream=stream)
            if not message.tool_calls:
                return str(message.content)
            messages.append(message.to_dict())
            for call in message.tool_calls:
                try:
                    result = tools[call.function.name](**json.loads(call.function.arguments))
                except ValueError as error:
                    result = error
                messages.append({"role": "tool", "tool_call_id": call.id, "content": str(result)})


def _ask(completions: Any, messages: list[Any], *, stream: bool) -> Any:
    if not stream:
        return completions.create(model=MODEL, messages=messages).choices[0].message
    usage = {"include_usage": True}
    with completions.stream(model=MODEL, messages=messages, stream_options=usage) as events:
        return events.get_final_completion().choices[0].message


@agent.task(queue="support")
def answer_ticket(url: str, question: str) -> str:
    """Answers a request of the shop's staff."""
    return answer(url, question)

import json

import coordq

agent = coordq.Agent("accountant")
answers = iter(["Sure! The total is 42.", '{"total": 42}'])


def scan(invoice: int) -> str:
    return f"Invoice {invoice}: 42 euros"


def ask_model(text: str) -> str:
    return next(answers)  # call your model here


@agent.task(max_attempts=1)
async def read_total(ctx: coordq.Context, invoice: int) -> int:
    text = await ctx.step("scan", scan, invoice)
    answer = await ctx.step("extract", ask_model, text)
    return int(json.loads(answer)["total"])

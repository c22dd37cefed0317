import asyncio

import coordq

MAX_ROUNDS = 3
agent = coordq.Agent("editors")


async def read_item(ctx: coordq.Context, name: str, item: str, field: str) -> str:
    plan = await ctx.client.plans.get(name)
    return str(plan[item].to_dict()[field])


async def read_result(ctx: coordq.Context, name: str, item: str) -> str:
    return str(await ctx.client.tasks.result(await read_item(ctx, name, item, "task_id")))


@agent.task
async def write(ctx: coordq.Context, name: str) -> str:
    feedback = await ctx.step("feedback", read_item, ctx, name, "draft", "reason")
    await asyncio.sleep(1)  # call your model here
    return "Notes with an example" if feedback else "Notes"


async def find_faults(text: str) -> str:
    return "" if "example" in text else "Add an example"  # call your model here


async def send_back(ctx: coordq.Context, name: str, number: int, feedback: str) -> None:
    async with await ctx.client.plans.open(name, me="reviewer") as plan:
        # The round is higher if the worker died after the edit, before the step was stored.
        if plan["review"].round == number:
            plan["draft"].update(status="todo", reason=feedback)


@agent.task
async def review(ctx: coordq.Context, name: str) -> str | None:
    number = int(await ctx.step("round", read_item, ctx, name, "review", "round"))
    text = await ctx.step("read", read_result, ctx, name, "draft")
    feedback = await ctx.step("judge", find_faults, text)
    if not feedback:
        return f"round {number}: {text}"
    if number == MAX_ROUNDS:
        raise coordq.Reject(f"The draft was rejected {number} times: {feedback}")
    await ctx.step("send back", send_back, ctx, name, number, feedback)
    return None


@agent.task
async def ship(ctx: coordq.Context, name: str) -> str:
    return f"Shipped after {await ctx.step('read', read_result, ctx, name, 'review')}"


def make_plan(client: coordq.Client, name: str) -> None:
    with client.plans.open(name, me="lead") as plan:
        plan.add("draft", task="write", args={"name": name})
        plan.add("review", task="review", args={"name": name}, after=["draft"])
        plan.add("ship", task="ship", args={"name": name}, after=["review"])


if __name__ == "__main__":
    client = coordq.get_client()
    make_plan(client, "notes")
    runs = client.plans.run("notes").result(timeout=60)
    print(client.tasks.result(runs["ship"]))

import pydantic_ai

import coordq
from coordq.integrations.pydantic_ai import CoordqDurability

agent = coordq.Agent("manager")
manager = pydantic_ai.Agent("test", name="manager", capabilities=[CoordqDurability()])


@manager.tool(durable=False)
async def ask_support(run: pydantic_ai.RunContext, message: str) -> str:
    ctx = coordq.current_context()
    key = f"support {run.run_step} {run.tool_call_id}"
    child = await ctx.spawn("help_customer", {"message": message}, key=key)
    return str(await ctx.wait_for(child))


@agent.task
async def manage(ctx: coordq.Context, goal: str) -> str:
    return (await manager.run(goal)).output

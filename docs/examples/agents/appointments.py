from datetime import datetime, timedelta

import coordq

agent = coordq.Agent("appointments")


@agent.task
async def remind(ctx: coordq.Context, start: datetime) -> str:
    await ctx.sleep_until(start - timedelta(hours=2))
    return f"Your appointment is at {start:%H:%M}."

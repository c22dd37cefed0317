import asyncio
import os

import coordq

agent = coordq.Agent("reports")


@agent.task(timeout=os.environ["EXPORT_TIMEOUT"], max_attempts=1)
async def export() -> str:
    await asyncio.sleep(0.5)
    return "report.csv"

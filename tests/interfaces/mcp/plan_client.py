"""An MCP client that works through the plan `release`: `plan_client.py URL NAME GATE`.

It holds its first item until the file GATE exists.
"""

import asyncio
import sys
from pathlib import Path

from tests.interfaces.mcp.support import over_stdio
from tests.waiting import wait_until_async


async def work(url: str, name: str, gate: str) -> None:
    async with over_stdio(url) as call:
        await call("agent_register", agent=name, capabilities=["python"])
        while True:
            claim = await call("task_claim", plan="release", wait=1)
            if claim["claimed"]:
                item = claim["item"]["id"]
                sys.stdout.write(f"claimed {item} as {claim['id']}\n")
                await wait_until_async(Path(gate).exists, within=300)
                await call("task_finish", token=claim["token"], result=name)
                sys.stdout.write(f"finished {item}\n")
            elif set(claim["counts"]) == {"done"}:
                return


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))

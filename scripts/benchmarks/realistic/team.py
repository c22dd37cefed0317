"""Five of the 20 agents of `plan_run.py`. The environment says which."""

from __future__ import annotations

import asyncio
import os

from coordq import Agent


def _implementer(number: int) -> Agent:
    agent = Agent(f"{os.environ.get('TEAM', 'team')}-{number}", role="implementer")

    @agent.task
    async def build(item: str) -> str:
        await asyncio.sleep(0.1)
        return item

    return agent


first, second, third, fourth, fifth = map(_implementer, range(5))

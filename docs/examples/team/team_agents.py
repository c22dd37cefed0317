"""The agents of the team. They follow simple rules, and use no language model.

No agent knows that a deploy needs its migration. The planner finds that out by trying, and a later
planner only by searching the memory.
"""

from __future__ import annotations

import sqlite3
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from coordq.errors import TaskFailed

if TYPE_CHECKING:
    from coordq import AsyncClient, AsyncPlan, MemoryEntry
    from release_steps import Shop

TEAM: Final = {
    "planner": "ada",
    "developer": "ben",
    "operator": "cleo",
    "dba": "dan",
    "writer": "eve",
}
"""The name of the agent for each role."""
STEPS: Final = {
    "build": ("developer", "Build the checkout with {}"),
    "deploy": ("operator", "Deploy the checkout with {}"),
    "migrate": ("dba", "Migrate the database for {}"),
    "announce": ("writer", "Announce {}"),
}
"""Role and title of each step, in the order that a planner without experience chooses."""
STEP_S: Final = 60.0
"""Time limit for one step."""


@dataclass(frozen=True, slots=True)
class TeamAgent:
    """An agent with its own client and its own replica of the plan."""

    role: str
    client: AsyncClient
    plan: AsyncPlan
    has_memory: bool

    def say(self, text: str) -> None:
        """Print a line under the agent's name."""
        print(f"  {self.plan.me:<4} {self.role:<9}  {text}")

    async def remember(self, content: str, **options: Any) -> None:
        """Add an entry to the memory of the team, if there is one."""
        if self.has_memory:
            await self.client.memory.using(me=self.plan.me).add(content, **options)

    async def work(self, shop: Shop) -> None:
        """Claim and do the tasks for the agent's role, until it is cancelled."""
        while True:
            await self._do_next_task(shop)

    async def _do_next_task(self, shop: Shop) -> None:
        task = await self.client.tasks.claim(me=self.plan.me, role=self.role, wait=STEP_S)
        if task is None:
            return
        try:
            result = getattr(shop, task.name)(**task.args)
        except sqlite3.Error as error:
            self.say(f"{task.name} FAILED: {error}")
            await self.remember(f"The {task.name} failed: {error}.")
            await task.fail(str(error), retry=False)
        else:
            self.say(result)
            await self.remember(f"{result.capitalize()}.")
            await task.finish(result)


class ReleasePlanner:
    """Writes the plan of one release, starts its items, and learns from those that fail."""

    def __init__(self, agent: TeamAgent) -> None:
        self._agent = agent
        self._plan = agent.plan
        self.remaining = list(STEPS)
        """The items that are not done, in the order in which they will start."""
        self.attempts: list[dict[str, str]] = []
        """Each item that was started, with its error or an empty text."""
        self.helped: list[MemoryEntry] = []
        """The search results that changed the order."""

    async def write_plan(self, feature: str) -> None:
        """Add the items, in an order that respects what the memory knows about them."""
        titles = {step: title.format(feature) for step, (_, title) in STEPS.items()}
        if self._agent.has_memory:
            for step, title in titles.items():
                await self._apply_lessons(step, title)
        for step in self.remaining:
            role = STEPS[step][0]
            self._plan.add(
                step, title=titles[step], task=step, args={"feature": feature}, role=role
            )
        await self._plan.sync()
        self._agent.say(f"plans: {', '.join(self.remaining)}")

    async def _apply_lessons(self, step: str, title: str) -> None:
        memory = self._agent.client.memory.using(embedder="none")  # this downloads no model
        for entry in await memory.search(title, limit=5):
            lesson = entry.data or {}
            later = self.remaining[self.remaining.index(step) + 1 :]
            if lesson.get("step") == step and lesson.get("needs") in later:
                self._agent.say(f"searches for {title!r}, and finds:")
                self._agent.say(f"  {entry.content}")
                self._move(step, behind=lesson["needs"])
                self.helped.append(entry)

    async def run_next(self) -> None:
        """Start the next item and wait for it. One that fails is tried again one place later."""
        step = self.remaining[0]
        errors = [attempt["error"] for attempt in self.attempts if attempt["item"] == step]
        task = await self._plan.start(step, again=bool(errors))
        try:
            await task.result(timeout=STEP_S)
        except TaskFailed as failure:
            if errors or len(self.remaining) == 1:
                raise
            self.attempts.append({"item": step, "error": failure.error["message"]})
            self._move(step, behind=self.remaining[1])
            self._agent.say(f"tries {step} again after {self.remaining[0]}")
            return
        if errors and self._agent.has_memory:
            await self._store_lesson(step, errors[-1], needs=self.attempts[-1]["item"])
        self.attempts.append({"item": step, "error": ""})
        self.remaining.remove(step)

    async def _store_lesson(self, step: str, error: str, *, needs: str) -> None:
        lesson = f"Run {needs} before {step}: without it, {step} failed with '{error}'."
        data = {"step": step, "needs": needs}
        await self._agent.remember(lesson, type="procedural", importance=0.9, data=data)
        self._agent.say(f"remembers: {lesson}")

    def _move(self, step: str, *, behind: str) -> None:
        self.remaining.remove(step)
        self.remaining.insert(self.remaining.index(behind) + 1, step)

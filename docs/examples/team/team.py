"""Five agents make two releases from shared plans, and learn from the first.

The exit code is 0 if all items are done, all replicas of each plan are equal, and with memory the
second round had no failure.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

import coordq
from release_steps import Shop
from team_agents import STEP_S, TEAM, ReleasePlanner, TeamAgent

POLL_S: Final = 0.1
FEATURES: Final = ("coupon", "gift_note")
"""What each round releases."""


def main() -> int:
    """Run both rounds; print the plans, the conflicts and the memory that helped."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--no-memory", action="store_true", help="forget the first round")
    parser.add_argument("--url", help="the address of Redis (default: a private one)")
    parser.add_argument("--report", type=Path, help="also write the result to this JSON file")
    options = parser.parse_args()
    memory = not options.no_memory
    with tempfile.TemporaryDirectory(prefix="team-") as folder:
        url = options.url or f"embedded://{folder}/redis"
        report = asyncio.run(_TeamRun(url, Shop(Path(folder)), memory=memory).run())
    first, second = (one["failures"] for one in report["rounds"])
    print(f"Failures {'with' if memory else 'without'} memory: {first}, then {second}.")
    if options.report:
        options.report.write_text(json.dumps(report))
    return 0 if report["ok"] else 1


class _TeamRun:
    """Both rounds, in a new namespace."""

    def __init__(self, url: str, shop: Shop, *, memory: bool) -> None:
        self._url, self._shop, self._memory = url, shop, memory
        self._namespace = f"team-{uuid.uuid4().hex[:8]}"

    async def run(self) -> dict[str, Any]:
        """Run both rounds, and return the report."""
        # This connection keeps a private Redis running between the rounds.
        async with coordq.connect_async(self._url, namespace=self._namespace):
            rounds = [await self._round(*one) for one in enumerate(FEATURES, 1)]
        ok = all(one["ok"] for one in rounds) and not (self._memory and rounds[-1]["failures"])
        return {"ok": ok, "memory": self._memory, "namespace": self._namespace, "rounds": rounds}

    @asynccontextmanager
    async def _team(self, plan_name: str) -> AsyncIterator[dict[str, TeamAgent]]:
        """New agents by role. They share nothing but Redis with those of an earlier round."""
        async with AsyncExitStack() as stack:
            team = {}
            for role, name in TEAM.items():
                connection = coordq.connect_async(self._url, namespace=self._namespace)
                client = await stack.enter_async_context(connection)
                plan = await stack.enter_async_context(await client.plans.open(plan_name, me=name))
                team[role] = TeamAgent(role, client, plan, self._memory)
            group = await stack.enter_async_context(asyncio.TaskGroup())
            for role in TEAM.keys() - {"planner"}:
                stack.callback(group.create_task(team[role].work(self._shop)).cancel)
            yield team

    async def _round(self, number: int, feature: str) -> dict[str, Any]:
        print(f"Round {number}: five newly started agents release {feature}")
        async with self._team(f"release-{number}") as team:
            plan, planner = team["planner"].plan, ReleasePlanner(team["planner"])
            await planner.write_plan(feature)
            offline = await self._work_offline(team, planner) if number == 1 else None
            while planner.remaining:
                await planner.run_next()
            await plan.refresh()
            digests = await _digests(list(team.values()))
            report = {
                "ok": len(set(digests)) == 1 and all(item.status == "done" for item in plan),
                "name": plan.name,
                "plan": plan.to_dict(),
                "digests": digests,
                "attempts": planner.attempts,
                "failures": sum(bool(attempt["error"]) for attempt in planner.attempts),
                "offline": offline,
                "conflicts": [one.to_json() for one in await plan.conflicts()],
                "helped": [one.to_json() for one in planner.helped],
            }
        print("", *_round_lines(report), "", sep="\n")
        return report

    async def _work_offline(
        self, team: dict[str, TeamAgent], planner: ReleasePlanner
    ) -> dict[str, Any]:
        """Take the writer offline until its item is next. Both sides edit that item meanwhile."""
        writer, lead = team["writer"], team["planner"]
        await writer.plan.sync()
        await writer.plan.go_offline()
        writer.say("is OFFLINE")
        _edit_announcement(writer, "low", "The draft is ready. ")
        while planner.remaining[0] != "announce":
            await planner.run_next()
        _edit_announcement(lead, "high", "Mention the delay. ")
        await lead.plan.sync()
        seen = {one.role: one.plan["announce"].description for one in (writer, lead)}
        await writer.plan.go_online()
        await writer.plan.sync()
        writer.say("is BACK, has sent its edits and caught up")
        return {"agent": writer.plan.me, "descriptions": seen}


def _edit_announcement(agent: TeamAgent, priority: str, note: str) -> None:
    agent.plan["announce"].update(priority=priority)
    agent.plan["announce"].text.append(note)
    agent.say(f"edits announce: priority {priority}, and adds {note.strip()!r}")


async def _digests(agents: Sequence[TeamAgent]) -> list[str]:
    """The digest of each replica, as soon as they are equal or the time is over."""
    deadline = time.monotonic() + STEP_S
    while True:
        for agent in agents:
            await agent.plan.sync()
        digests = [agent.plan.digest() for agent in agents]
        if len(set(digests)) == 1 or time.monotonic() > deadline:
            return digests
        await asyncio.sleep(POLL_S)


def _round_lines(report: dict[str, Any]) -> list[str]:
    digests = report["digests"]
    equal = f"{digests.count(digests[0])} of {len(digests)} replicas have the digest"
    items = [
        f"    {one['title']:<36} {one['status']:<6} {one['assignee']:<5} {one['description']}"
        for one in report["plan"].values()
    ]
    conflicts = [
        f"    {one['item']}.{one['field']}: kept {one['kept']!r} by {one['kept_by']}, "
        f"lost {one['lost']!r} by {one['lost_by']}"
        for one in report["conflicts"]
    ]
    helped = [f"    {one['content']} (by {one['author']})" for one in report["helped"]]
    return [
        f"  Plan {report['name']}: {equal} {digests[0][:12]}",
        *map(str.rstrip, items),
        f"  Conflicts: {len(conflicts) or 'none'}",
        *conflicts,
        f"  Memory that helped: {len(helped) or 'none'}",
        *helped,
    ]


if __name__ == "__main__":
    sys.exit(main())

"""Runs the team demo: five agents make two releases from shared plans, and learn from the first."""

from __future__ import annotations

import asyncio
import signal
import tempfile
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import coordq
from coordq import clock
from coordq.engine import embedded, redis_url
from coordq.errors import InvalidOption, InvalidSetting
from coordq.interfaces.demo.fleet import POLL_S
from coordq.interfaces.demo.proxy import DemoProxy
from coordq.interfaces.demo.screen import Screen
from coordq.interfaces.demo.shop import Shop
from coordq.interfaces.demo.team_agents import STEP_S, TEAM, ReleasePlanner, TeamAgent
from coordq.interfaces.views.table import print_json
from coordq.json_fields import plain
from coordq.wording import pluralize

FEATURES: Final = ("coupon", "gift_note")
"""What each round releases."""


def run_team(*, memory: bool = True, json: bool = False, url: str | None = None) -> int:
    """Let five agents make two releases; print the plans, the conflicts and the memory that helped.

    memory: whether the agents use `client.memory`. url: a single Redis without TLS, by default an
    embedded one in a temporary folder. Returns the exit code: 0 if all items are done, all replicas
    are equal, and with memory the second round had no failure; 130 after Ctrl-C; else 1.
    """
    if find_spec("loro") is None:
        raise InvalidSetting("The team demo needs shared plans: pip install 'coordq[plans]'.")
    screen = Screen(quiet=json)
    try:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coordq-demo-")))
            url = url or f"embedded://{folder / 'redis'}"
            proxy = DemoProxy(_direct_url(url, stack), folder / "proxy")
            report = asyncio.run(_TeamRun(url, proxy, Shop(folder), screen, memory=memory).run())
    except (KeyboardInterrupt, asyncio.CancelledError):
        screen.say("interrupted; all agents of the demo have ended")
        return 130
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    if json:
        print_json(report)
    first, second = (pluralize(one["failures"], "failure") for one in report["rounds"])
    screen.say(
        f"{'With' if memory else 'Without'} memory: {first} in round 1, {second} in round 2."
    )
    return 0 if report["ok"] else 1


def _direct_url(url: str, stack: ExitStack) -> str:
    """The address that the proxy forwards to. Raises InvalidOption if there is not just one."""
    parsed = redis_url.parse(url)
    if parsed.kind == "embedded":
        server = stack.enter_context(embedded.attach(Path(parsed.path).expanduser()))
        return server.socket.as_uri().replace("file", "unix", 1)
    if not url.startswith(("redis://", "unix://")):
        raise InvalidOption(
            f"The team demo cannot cut a connection to {parsed.shown}. Leave out --url, or give "
            "one with redis://, unix:// or embedded://.",
            option="url",
        )
    return url


class _TeamRun:
    """Both rounds, in a new namespace."""

    def __init__(
        self, url: str, proxy: DemoProxy, shop: Shop, screen: Screen, *, memory: bool
    ) -> None:
        self._url, self._proxy, self._shop, self._screen = url, proxy, shop, screen
        self._memory = memory
        self._namespace = f"team-{uuid.uuid4().hex[:8]}"

    async def run(self) -> dict[str, Any]:
        """Run both rounds, and return the report."""
        if main := asyncio.current_task():
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, main.cancel)
        async with self._proxy:
            rounds = [await self._round(*one) for one in enumerate(FEATURES, 1)]
        ok = all(one["ok"] for one in rounds) and not (self._memory and rounds[-1]["failures"])
        return {"ok": ok, "memory": self._memory, "namespace": self._namespace, "rounds": rounds}

    @asynccontextmanager
    async def _team(self, plan_name: str) -> AsyncIterator[dict[str, TeamAgent]]:
        """New agents by role. They share nothing but Redis with those of an earlier round."""
        async with AsyncExitStack() as stack:
            team = {}
            for role, name in TEAM.items():
                url = self._proxy.url if role == "writer" else self._url
                connection = coordq.connect_async(url, namespace=self._namespace)
                client = await stack.enter_async_context(connection)
                plan = await stack.enter_async_context(await client.plans.open(plan_name, me=name))
                team[role] = TeamAgent(role, client, plan, self._screen, self._memory)
            stack.callback(self._proxy.restore)  # closing a plan sends its last edits
            group = await stack.enter_async_context(asyncio.TaskGroup())
            for role in TEAM.keys() - {"planner"}:
                stack.callback(group.create_task(team[role].work(self._shop)).cancel)
            yield team

    async def _round(self, number: int, feature: str) -> dict[str, Any]:
        self._screen.say(f"Round {number}: five newly started agents release {feature}")
        async with self._team(f"release-{number}") as team:
            plan, planner = team["planner"].plan, ReleasePlanner(team["planner"])
            await planner.write_plan(feature)
            cut = await self._work_with_cut(team, planner) if number == 1 else None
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
                "cut": cut,
                "conflicts": plain(await plan.conflicts()),
                "helped": plain(planner.helped),
            }
        self._screen.say("", *_round_lines(report), "")
        return report

    async def _work_with_cut(
        self, team: dict[str, TeamAgent], planner: ReleasePlanner
    ) -> dict[str, Any]:
        """Cut the writer off until its item is next. Both sides edit that item meanwhile."""
        writer, lead = team["writer"], team["planner"]
        await writer.plan.sync()
        closed = self._proxy.cut()
        writer.say(f"is CUT OFF from Redis ({pluralize(closed, 'connection')} closed)")
        _edit_announcement(writer, "low", "The draft is ready. ")
        while planner.remaining[0] != "announce":
            await planner.run_next()
        _edit_announcement(lead, "high", "Mention the delay. ")
        await lead.plan.sync()
        seen = {one.role: one.plan["announce"].description for one in (writer, lead)}
        self._proxy.restore()
        await writer.plan.sync()
        writer.say("is BACK, has sent its edits and caught up")
        return {"agent": writer.plan.me, "connections": closed, "descriptions": seen}


def _edit_announcement(agent: TeamAgent, priority: str, note: str) -> None:
    agent.plan["announce"].update(priority=priority)
    agent.plan["announce"].text.append(note)
    agent.say(f"edits announce: priority {priority}, and adds {note.strip()!r}")


async def _digests(agents: Sequence[TeamAgent]) -> list[str]:
    """The digest of each replica, as soon as they are equal or the time is over."""
    deadline = clock.monotonic() + STEP_S
    while True:
        for agent in agents:
            await agent.plan.sync()
        digests = [agent.plan.digest() for agent in agents]
        if len(set(digests)) == 1 or clock.monotonic() > deadline:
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

"""The agents that a worker runs, in the two versions between which the fault `deploy` switches.

Version 2 has a task with one more argument, an order with one more wait, and listens to one more
topic and one more kind of message. Producers use all of these from the start, so the first worker
always runs version 2.
"""

from __future__ import annotations

from pathlib import Path

from chaos.workload.agent_runs import add_agent_runs, add_reviewers
from chaos.workload.containers import add_container_tasks
from chaos.workload.handlers import Recorder, recording_agent, tracked_agent
from chaos.workload.limited_steps import add_limited_steps
from chaos.workload.listeners import catalog_agent, listening_agents, record_returned_messages
from chaos.workload.orders import add_cancelled_orders, add_orders, add_reviews
from chaos.workload.polls import add_polls, poll_agents
from chaos.workload.sagas import add_sagas
from chaos.workload.teams import team_agent
from chaos.workload.witnesses import add_witnesses
from coordq import Agent
from coordq.work.handlers.context import Context


def make_agents(
    folder: Path, version: int, visibility_s: float, *, teams: bool
) -> dict[str, Agent]:
    """Returns all agents by name; their handlers keep their journals in `folder`."""
    recorder = Recorder(folder)
    record_returned_messages(recorder)
    agent = recording_agent(recorder)
    add_orders(agent, recorder, version)
    add_cancelled_orders(agent, recorder)
    add_reviews(agent, recorder)
    add_polls(agent, recorder)
    add_agent_runs(agent, recorder)
    add_sagas(agent, recorder)
    add_limited_steps(agent, recorder)
    add_reviewers(agent, recorder)
    add_container_tasks(agent, recorder, folder)
    add_witnesses(agent, recorder)
    _add_price(agent, recorder, version)
    catalog = catalog_agent(recorder, version, visibility_s)
    others = [*listening_agents(recorder, visibility_s), catalog, *poll_agents(recorder)]
    if teams:
        others.append(team_agent(recorder, visibility_s))
    return {member.name: member for member in (agent, tracked_agent(recorder), *others)}


def _add_price(agent: Agent, recorder: Recorder, version: int) -> None:
    async def old(ctx: Context) -> None:
        recorder.run_began(ctx)
        recorder.run_ended(ctx)

    async def new(ctx: Context, currency: str = "EUR") -> str:
        await old(ctx)
        return currency

    agent.task(name="price")(new if version > 1 else old)

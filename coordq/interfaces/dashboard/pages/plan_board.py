"""The page of one plan: its graph, its agents, milestones, spending, items and conflicts."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from coordq.coordination.plans._sync.cached_copy import cached_copy
from coordq.coordination.plans.items import STATUSES, PlanItem
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, FREE_STATUSES, ItemTask
from coordq.coordination.plans.tasks.readiness import locked_index
from coordq.errors import InvalidFlow, TaskNotFound, UnrecognizedData
from coordq.interfaces.dashboard.page import Context, Visit
from coordq.interfaces.dashboard.pictures import draw_plan
from coordq.interfaces.masking import TaskMask, mask_edits
from coordq.interfaces.task_history import count_restarts
from coordq.work.flows.render.graph import Graph, RenderEdge, RenderNode

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.plans.crdt.item_index import ItemFacts
    from coordq.work.tasks.calls.budgets import Budget

COLUMNS: Final = ("todo", "queued", "active", "blocked", "done")
COLUMN_OF: Final = {name: name for name in COLUMNS} | {"failed": "blocked", "cancelled": "done"}
"""The column for each status. A plan may have statuses of its own, which count as active."""


@dataclass(frozen=True, slots=True)
class _ItemCard:
    item: PlanItem
    facts: ItemFacts
    """The few fields that are needed of every item. The others are read only if it is shown."""
    task: ItemTask | None
    agent: str
    """The agent that claimed the item, or else the item's assignee, or else ""."""

    @property
    def cost(self) -> float:
        return self.task.cost if self.task else 0


@dataclass(slots=True)
class _AgentWork:
    name: str
    now: list[_ItemCard] = field(default_factory=list)
    later: int = 0
    done: int = 0
    cost: float = 0


def load_board(visit: Visit) -> Context:
    """Reads a plan. The parameters `group`, `agent` and `q` narrow its board."""
    params = visit.params
    plan = visit.shared(_read_plan, visit.client, params["name"])
    boxes = (node for node, *_ in plan["picture"]["boxes"]) if plan["picture"] else ()
    group = next((node for node in boxes if params["group"] in node.members), None)
    cards = plan["cards"]
    columns: dict[str, list[_ItemCard]] = {name: [] for name in COLUMNS}
    for item_id in group.members if group else cards:
        card = cards[item_id]
        matches = not params["q"] or visit.matches(item_id, card.item.title)
        if matches and params["agent"] in {"", card.agent}:
            columns[COLUMN_OF.get(card.facts.status, "active")].append(card)
    pages = {name: visit.slice(column, name) for name, column in columns.items()}
    # Progress reports and restart counts need Redis calls for each item, so they are read only for
    # the items on the current page.
    shown = [card for page in pages.values() for card in page.rows]
    return plan | {
        "reports": {card.item.id: _read_report(visit.client, card) for card in shown},
        "restarts": {card.item.id: _count_restarts(visit.client, card) for card in shown},
        "group": group,
        "columns": pages,
        "agents": visit.slice(plan["agents"], "agents"),
        "milestones": visit.slice(plan["progress"].milestones, "milestones"),
        "conflicts": visit.slice(plan["conflicts"], "conflicts"),
    }


def _read_plan(client: Client, name: str) -> Context:
    with cached_copy(client, name) as plan:
        tasks = plan._tasks  # noqa: SLF001 - not for users
        with locked_index(plan) as index:
            cards = [_make_card(item, index.facts[item.id], tasks.get(item.id)) for item in plan]
        return {
            "cards": {card.item.id: card for card in cards},
            "picture": _draw(name, cards),
            "progress": plan.progress(),
            "agents": _work_by_agent(cards),
            "absent": _find_absent_assignees(client, cards),
            "cost": sum(card.cost for card in cards),
            "budget": _read_shared_budget(client, tasks.values()),
            "conflicts": mask_edits(plan.conflicts())[::-1],
        }


def _make_card(item: PlanItem, facts: ItemFacts, task: ItemTask | None) -> _ItemCard:
    worker = task.worker if task else None
    return _ItemCard(item, facts, task, worker or item.assignee or "")


def _draw(name: str, cards: Sequence[_ItemCard]) -> Context | None:
    """Lays out a plan's graph. Returns None if the plan is empty or has a cycle."""
    ids = {card.item.id for card in cards}
    nodes = []
    edges = []
    notes = {}
    for card in cards:
        item = card.item
        status = card.facts.status
        kind = str(item.task or card.facts.criteria.role or "items")
        state = status if status in STATUSES else "running"
        nodes.append(RenderNode(item.id, item.id, kind, state=state))
        edges += [RenderEdge(earlier, item.id) for earlier in card.facts.after if earlier in ids]
        notes[item.id] = f"{status} · {card.agent}" if card.agent else status
    try:
        return draw_plan(Graph(name, tuple(nodes), tuple(edges)), notes) if nodes else None
    except InvalidFlow:
        return None


def _work_by_agent(cards: Sequence[_ItemCard]) -> list[_AgentWork]:
    agents: dict[str, _AgentWork] = {}
    for card in cards:
        work = agents.setdefault(card.agent, _AgentWork(card.agent))
        work.cost += card.cost
        status = card.facts.status
        if status == "done":
            work.done += 1
        elif status in FREE_STATUSES:
            work.later += 1
        elif status not in ENDED_STATUSES:
            work.now.append(card)
    return [agents[name] for name in sorted(agents) if name]


def _find_absent_assignees(client: Client, cards: Sequence[_ItemCard]) -> list[str]:
    """Returns the agents that have queued plan items assigned to them but are not online."""
    queued = (card.item for card in cards if card.facts.status == "queued")
    awaited = {str(item.assignee) for item in queued if item.is_assigned}
    if not awaited:
        return []
    online = {agent.name for agent in client.agents.list() if agent.state != "offline"}
    return sorted(awaited - online)


def _read_shared_budget(client: Client, tasks: Collection[ItemTask]) -> Budget | None:
    """Returns the budget that a plan's tasks share, or None.

    Only the budgets of the first task and the latest task are read. If these two tasks share
    several nested budgets, the budget with the least spending is returned.

    The budget's spending includes running and crashed attempts, so it can exceed the sum of the
    items' costs.
    """
    task_ids = [task.id for task in tasks if task.has_record and not task.is_claim]
    if not task_ids:
        return None
    try:
        of_first = client.tasks.budgets(task_ids[0])
        of_latest = client.tasks.budgets(task_ids[-1])
    except TaskNotFound, UnrecognizedData:
        return None
    owners = {budget.task_id for budget in of_first} - set(task_ids)
    shared = [budget for budget in of_latest if budget.task_id in owners]
    return min(shared, key=lambda budget: budget.spent, default=None)


def _read_report(client: Client, card: _ItemCard) -> str:
    """Returns the text of the last progress report of an unfinished item, without secrets."""
    task = card.task
    if task is None or task.progress is None or task.status in ENDED_STATUSES:
        return ""
    text = " · ".join(filter(None, (task.progress.message, *task.progress.blockers)))
    if not text:
        return ""
    try:
        record = client.tasks.get(task.id, load_blobs=False)
    except TaskNotFound, UnrecognizedData:
        return ""
    return str(TaskMask(client, record).value(text))


def _count_restarts(client: Client, card: _ItemCard) -> int:
    # Skip an expired task, because counting its restarts would mean searching the whole history.
    if card.task is None or not card.task.has_record:
        return 0
    return count_restarts(client, card.task.id)

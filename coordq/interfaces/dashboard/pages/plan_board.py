"""The page of one plan: its graph, its agents, milestones, spending, items and conflicts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from coordq.coordination.plans._sync.cached_copy import cached_copy
from coordq.coordination.plans._sync.spending import read_spending
from coordq.coordination.plans.items import STATUSES, PlanItem
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, FREE_STATUSES, ItemTask
from coordq.coordination.plans.tasks.readiness import locked_index
from coordq.errors import InvalidFlow, TaskNotFound, UnrecognizedData
from coordq.interfaces.dashboard.page import Context, Visit
from coordq.interfaces.dashboard.pictures import draw_plan
from coordq.interfaces.masking import TaskMask, mask_edits
from coordq.interfaces.plan_overview import earlier_rounds
from coordq.interfaces.task_history import count_restarts
from coordq.work.flows.render.graph import Graph, RenderEdge, RenderNode

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.plans.crdt.item_index import ItemFacts

COLUMNS: Final = ("todo", "queued", "active", "blocked", "done")
COLUMN_OF: Final = {name: name for name in COLUMNS} | {"failed": "blocked", "cancelled": "blocked"}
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
    failed: int = 0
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
        spending = read_spending(client, name)
        return {
            "cards": {card.item.id: card for card in cards},
            "picture": _draw(name, cards),
            "progress": plan.progress(),
            "agents": _work_by_agent(cards, spending.agents),
            "absent": _find_absent_assignees(client, cards),
            "spending": spending,
            "rounds": {item.id: earlier_rounds(plan, item.id) for item in plan if item.round != 1},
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


def _work_by_agent(cards: Sequence[_ItemCard], billed: Mapping[str, float]) -> list[_AgentWork]:
    agents = {name: _AgentWork(name, cost=cost) for name, cost in billed.items()}
    for card in cards:
        work = agents.setdefault(card.agent, _AgentWork(card.agent))
        work.cost += 0 if billed else card.cost
        status = card.facts.status
        if status == "done":
            work.done += 1
        elif status == "failed":
            work.failed += 1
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


def _read_report(client: Client, card: _ItemCard) -> str:
    """Returns an item's last progress report, or its error if it has failed, without secrets."""
    task = card.task
    if task is None:
        return ""
    text = ""
    if task.progress and task.status not in ENDED_STATUSES:
        text = " · ".join(filter(None, (task.progress.message, *task.progress.blockers)))
    if not text and task.status != "failed":
        return ""
    try:
        record = client.tasks.get(task.id, load_blobs=False)
    except TaskNotFound, UnrecognizedData:
        return ""
    if not text and record.error:
        text = f"{record.error.get('type') or record.reason}: {record.error.get('message', '')}"
    return str(TaskMask(client, record).value(text))


def _count_restarts(client: Client, card: _ItemCard) -> int:
    # Skip an expired task, because counting its restarts would mean searching the whole history.
    if card.task is None or not card.task.has_record:
        return 0
    return count_restarts(client, card.task.id)

"""Plans, the memory, and the state of consensus. These pages change nothing."""

from __future__ import annotations

from typing import Final

from coordq.interfaces.dashboard.page import PAGE_SIZE, Action, Context, Page, Visit
from coordq.interfaces.masking import mask_edits

VOTERS_S: Final = 1.5
"""For how long the voters of the consensus store are waited for."""
COLUMNS: Final = ("todo", "active", "blocked", "done")
COLUMN_OF: Final = {name: name for name in COLUMNS} | {"failed": "blocked", "cancelled": "done"}
"""The column for each status. A plan may have statuses of its own, which count as active."""


def _plans(visit: Visit) -> Context:
    return {"plans": visit.slice(visit.shared(visit.client.plans.list))}


def _memory(visit: Visit) -> Context:
    """Searches by words only: an embedder would load a model, and store vectors."""
    params = visit.params
    memory = visit.client.memory.using(params["namespace"] or None, embedder="none")
    scope = params["scope"].strip() or "*"
    entries = memory.search(
        params["q"], params["type"] or None, scope=scope, limit=PAGE_SIZE, count_use=False
    )
    namespaces = visit.shared(visit.client.memory.namespaces)
    return {"entries": entries, "stats": memory.stats(), "namespaces": namespaces}


def _consensus(visit: Visit) -> Context:
    return {"status": visit.shared(visit.client.consensus.status, timeout=VOTERS_S)}


def _plans_and_memory(visit: Visit) -> Context:
    return visit.view({"plans": _plans, "memory": _memory, "consensus": _consensus})


def _board(visit: Visit) -> Context:
    plan = visit.client.plans.get(visit.params["name"])
    items = [(COLUMN_OF.get(item.status, "active"), item) for item in plan.items()]
    return {
        "total": len(items),
        "done": sum(item.status == "done" for _, item in items),
        "columns": {
            name: visit.slice([item for column, item in items if column == name], name)
            for name in COLUMNS
        },
        "conflicts": visit.slice(mask_edits(plan.conflicts())[::-1], "conflicts"),
    }


PAGES: Final = (
    Page("/plans", "Plans and memory", "plans.html", _plans_and_memory),
    Page("/plans/show", "Plan", "plan.html", _board),
)
ACTIONS: Final[dict[str, Action]] = {}

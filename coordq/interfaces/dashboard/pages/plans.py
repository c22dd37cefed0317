"""Read-only pages for plans, the agents' shared memory, and the consensus store (etcd)."""

from __future__ import annotations

from typing import Final

from coordq.coordination.memory.records import read_consensus
from coordq.interfaces.dashboard.page import PAGE_SIZE, Action, Context, Page, Visit
from coordq.interfaces.dashboard.pages.plan_board import load_board

VOTERS_S: Final = 1.5
"""How long the page waits for the members of the etcd cluster to respond."""


def _plans(visit: Visit) -> Context:
    return {"plans": visit.slice(visit.shared(visit.client.plans.list))}


def _memory(visit: Visit) -> Context:
    """Searches the agents' shared memory by keyword.

    Semantic search is avoided, because it would load a model and write data.
    """
    params = visit.params
    memory = visit.client.memory.using(params["namespace"] or None, embedder="none")
    scope = params["scope"].strip() or "*"
    entries = memory.search(
        params["q"], params["type"] or None, scope=scope, limit=PAGE_SIZE, count_use=False
    )
    decided = [entry for entry in entries if entry.type == "expert_consensus"]
    return {
        "entries": entries,
        "decisions": {entry.id: read_consensus(entry) for entry in decided},
        "stats": memory.stats(),
        "namespaces": visit.shared(visit.client.memory.namespaces),
    }


def _entry(visit: Visit) -> Context:
    entry = visit.client.memory.using(embedder="none").get(visit.params["id"].strip())
    decision = read_consensus(entry) if entry.type == "expert_consensus" else None
    return {"entry": entry, "decision": decision}


def _consensus(visit: Visit) -> Context:
    return {"status": visit.shared(visit.client.consensus.status, timeout=VOTERS_S)}


def _plans_and_memory(visit: Visit) -> Context:
    return visit.view({"plans": _plans, "memory": _memory, "consensus": _consensus})


PAGES: Final = (
    Page("/plans", "Plans and memory", "plans.html", _plans_and_memory),
    Page("/plans/show", "Plan", "plan.html", load_board),
    Page("/plans/memory", "Memory entry", "memory_entry.html", _entry),
)
ACTIONS: Final[dict[str, Action]] = {}

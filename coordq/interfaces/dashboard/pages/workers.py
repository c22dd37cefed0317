"""Workers, with their health, zones and versions, and the state of the fleet."""

from __future__ import annotations

from collections import Counter
from typing import Final

from coordq.errors import NotFound
from coordq.fleet.supervisor.membership.status import least_healthy_first
from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Visit
from coordq.interfaces.dashboard.pages.filters import paging, task_list
from coordq.work.tasks.listing._sync.search import TaskSearch
from coordq.work.tasks.listing.model import Selection
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.queues.worker_info import WorkerInfo, WorkerView

NO_INFO: Final = WorkerInfo()
"""Stands in for the info of a worker that cannot reach Redis."""


def _workers(visit: Visit) -> Context:
    fleet = visit.shared(visit.client.fleet.status)
    live = fleet.only_reachable(visit.shared(visit.client.workers.list))
    infos = {worker.name: worker.typed_info for worker in live if worker.info}
    rows = []
    for worker in least_healthy_first(fleet):
        info = infos.get(worker.name, NO_INFO)
        texts = (info.host, info.queues, info.version, info.release)
        if visit.matches(worker.name, *texts) and visit.params["zone"].strip() in {"", worker.zone}:
            rows.append((worker, info, worker.name in infos))
    versions = Counter((worker.typed_info.version, worker.typed_info.release) for worker in live)
    is_healthy = {zone: set(states) == {"healthy"} for zone, states in fleet.zones.items()}
    zones = sorted(fleet.zones.items(), key=lambda pair: is_healthy[pair[0]])
    return {
        "fleet": fleet,
        "running": sum(info.running for info in infos.values()),
        "slots": sum(info.slots for info in infos.values()),
        "workers": visit.slice(rows),
        "zones": visit.slice(zones, "zones"),
        "versions": visit.slice(versions.most_common(), "versions"),
    }


def _worker(visit: Visit) -> Context:
    """Loads a worker's page. An unreachable worker reports no details, but may hold tasks."""
    client = visit.client
    name = visit.params["name"].strip()
    fleet = visit.shared(client.fleet.status)
    worker = next((member for member in fleet.workers if member.name == name), None)
    if worker is None:
        message = f"No worker is called {name!r}. It may have exited."
        raise NotFound(message, code="worker-not-found")
    live = fleet.only_reachable(visit.shared(client.workers.list))
    info = next((view.typed_info for view in live if view.name == name and view.info), NO_INFO)
    sizes = [info.parent_memory_bytes]
    sizes += [child.memory_bytes for child in info.children if child.state != "exited"]
    running = TaskSearch(client.engine, Selection(TaskState.RUNNING, worker=name))
    found = task_list(visit, running.page(**paging(visit)), {})
    return {
        "worker": worker,
        "heard_ms": fleet.now_ms - worker.silence_ms,
        "info": info,
        "has_info": info is not NO_INFO,
        "children": visit.slice(info.children, "children"),
        # Report 0 (unknown) unless every child process's memory is known. A partial sum would look
        # like the total.
        "memory": sum(sizes) if all(sizes) else 0,
        "found": found,
    }


def _reachable_worker(visit: Visit) -> WorkerView:
    client = visit.client
    return client.fleet.status().find_reachable(visit.params["name"], client.workers.list())


def _ask_drain(visit: Visit) -> Question:
    worker = _reachable_worker(visit)
    text = worker.typed_info.describe_drain()
    return Question(f"Drain the worker {worker.name}?", text, "Drain the worker")


def _drain(visit: Visit) -> str:
    name = _reachable_worker(visit).name
    visit.client.workers.drain(name)
    return f"Asked the worker {name} to finish its tasks and exit."


PAGES: Final = (
    Page("/workers", "Workers", "workers.html", _workers),
    Page("/workers/show", "Worker", "worker.html", _worker),
)
ACTIONS: Final = {"drain-worker": Action(_drain, _ask_drain)}

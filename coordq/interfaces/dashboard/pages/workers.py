"""Workers, with their health, zones and versions, and the state of the fleet."""

from __future__ import annotations

from collections import Counter
from typing import Final

from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Visit

VERSIONS: Final = ("version", "release")


def _workers(visit: Visit) -> Context:
    fleet = visit.shared(visit.client.fleet.status)
    infos = {worker.name: worker.info for worker in visit.shared(visit.client.workers.list)}
    rows = []
    for worker in fleet.least_healthy_first():
        info = infos.get(worker.name, {})  # a worker that Redis does not hear has none
        texts = (info.get(name, "") for name in ("host", "queues", *VERSIONS))
        if visit.matches(worker.name, *texts) and visit.params["zone"].strip() in {"", worker.zone}:
            rows.append((worker, info))
    versions = Counter(tuple(str(info.get(key, "")) for key in VERSIONS) for info in infos.values())
    is_healthy = {zone: set(states) == {"healthy"} for zone, states in fleet.zones.items()}
    zones = [
        (zone, fleet.zones[zone]) for zone in sorted(is_healthy, key=lambda zone: is_healthy[zone])
    ]
    load = {key: sum(info.get(key, 0) for info in infos.values()) for key in ("running", "slots")}
    return {
        "fleet": fleet,
        "load": load,
        "workers": visit.slice(rows),
        "zones": visit.slice(zones, "zones"),
        "versions": visit.slice(versions.most_common(), "versions"),
    }


def _ask_drain(visit: Visit) -> Question:
    text = "It takes no new tasks, finishes the running ones, and exits."
    return Question(f"Drain the worker {visit.params['name']}?", text, "Drain the worker")


def _drain(visit: Visit) -> str:
    visit.client.workers.drain(visit.params["name"])
    return f"Asked the worker {visit.params['name']} to finish its tasks and exit."


PAGES: Final = (Page("/workers", "Workers", "workers.html", _workers),)
ACTIONS: Final = {"drain-worker": Action(_drain, _ask_drain)}

"""Workers, with their health, zones and versions, and the state of the fleet."""

from __future__ import annotations

from collections import Counter
from typing import Final

from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Visit

VERSIONS: Final = ("version", "code_version")


def _workers(visit: Visit) -> Context:
    fleet = visit.shared(visit.client.fleet.status)
    infos = {one.name: one.info for one in visit.shared(visit.client.workers.list)}
    found = []
    for worker in fleet.least_healthy_first():
        info = infos.get(worker.name, {})  # a worker that Redis does not hear has none
        texts = (info.get(name, "") for name in ("host", "queues", *VERSIONS))
        if visit.matches(worker.name, *texts) and visit.params["zone"].strip() in {"", worker.zone}:
            found.append((worker, info))
    versions = Counter(tuple(str(one.get(key, "")) for key in VERSIONS) for one in infos.values())
    zones = sorted(fleet.zones.items(), key=lambda zone: set(zone[1]) == {"healthy"})
    load = {key: sum(one.get(key, 0) for one in infos.values()) for key in ("running", "slots")}
    return {
        "fleet": fleet,
        "load": load,
        "workers": visit.slice(found),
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

"""The second part of the deploy drill: replace workers again and again while agents run.

A run takes longer than the drain timeout, but each of its calls is much shorter. So no model call
and no tool may be repeated. `deployed_agents.py` has the agents.
"""

from __future__ import annotations

import itertools
import json
import random
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

import coordq
from benchmarks.processes import BenchmarkProcess, ProcessGroup, wait_until
from benchmarks.provider import LocalProvider, script
from benchmarks.report import Figure
from chaos.planted_bugs import PlantedBug

KINDS: Final = (
    ("in_async_task", "steps"),
    ("in_async_task", "block"),
    ("in_def_task", "block_in_threads"),
    ("in_async_task", "pydantic_ai"),
    ("in_async_task", "openai_agents"),
    ("in_async_task", "langchain"),
    ("in_def_task", "langgraph"),
)
"""The task and the agent of each kind of run."""
SIDES: Final = ("left", "right")
TURNS: Final = 9
MODEL_S: Final = (0.2, 1.2)
PATIENCE_S: Final = 180
STALLED_DEPLOYS: Final = 12
"""After so many deploys during which no run has ended, the drill gives up."""
WORKER_OPTIONS: Final = ("--concurrency", "14", "--drain-timeout", "12")
NO_HAND_OVER: Final = PlantedBug(
    "coordq/work/handlers/drain.py",
    "HAND_OVER_AFTER: Final = 1 / 3",
    "HAND_OVER_AFTER: Final = 2",
    frozenset(),
)


def run_agents(
    client: coordq.Client, url: str, processes: ProcessGroup, count: int
) -> list[Figure]:
    """Deploys until `count` runs have ended, and returns what they have done."""
    ledger = processes.folder / "agents-ledger"
    processes.write("agents_app.py", Path(__file__).with_name("deployed_agents.py").read_text())
    ledger.touch()
    asked: Counter[str] = Counter()
    with LocalProvider() as provider:
        answer = provider.model

        def think(request: dict[str, Any]) -> Any:
            messages = request.get("messages") or request["input"]
            asked[json.dumps([messages[0]["content"], len(messages)])] += 1
            time.sleep(random.uniform(*MODEL_S))
            return answer(request)

        provider.model = think
        keys = {"OPENAI_BASE_URL": provider.url, "OPENAI_API_KEY": "none", "LEDGER": str(ledger)}
        processes.env = processes.env | keys
        ids = [_enqueue(client, number) for number in range(count)]
        deploys = _deploy_until_ended(client, url, processes, ids)
    tasks = [client.tasks.get(task_id) for task_id in ids]
    lines = ledger.read_text().splitlines()
    last_lines = {line.split()[0]: line for line in lines}
    released = {event.subject for event in client.events(after="0") if event.kind == "released"}
    moved_kinds = {number % len(KINDS) for number, one in enumerate(ids) if one in released}
    wrong = [task for number, task in enumerate(tasks) if task.result != _expected(number)]
    for task in wrong[:3]:
        print((task.args or {})["kind"], client.tasks.why(task.id), task.error)
    for line, times in Counter(lines).items():
        if times > 1:
            print(f"repeated by {KINDS[int(line.split()[0]) % len(KINDS)][1]}: {line}")
    early = [line for line in last_lines.values() if not line.endswith("clean-up")]
    return [
        Figure("agents' runs", count),
        Figure("deploys during them", deploys),
        Figure("runs that changed their worker", len(released.intersection(ids))),
        Figure("kinds of which none did", len(KINDS) - len(moved_kinds), 0),
        Figure("model calls", len(asked)),
        Figure("model calls repeated", asked.total() - len(asked), 0),
        Figure("tools and nodes", len(set(lines))),
        Figure("tools and nodes repeated", len(lines) - len(set(lines)), 0),
        Figure("cleaned up too early", len(early), 0),
        Figure("failed or wrong", len(wrong), 0),
    ]


def _tool_names(number: int, side: str) -> list[list[str]]:
    return [[f"{number} {side} {turn}{letter}" for letter in "ab"] for turn in range(TURNS)]


def _enqueue(client: coordq.Client, number: int) -> str:
    task, kind = KINDS[number % len(KINDS)]
    prompts = {}
    for side in SIDES:
        turns = [[("work", {"name": name}) for name in turn] for turn in _tool_names(number, side)]
        prompts[side] = script(*turns)
    return client.tasks.enqueue(task, {"number": number, "kind": kind, "prompts": prompts}).id


def _expected(number: int) -> list[str]:
    return ["Done: " + ", ".join(itertools.chain(*_tool_names(number, side))) for side in SIDES]


def _deploy_until_ended(
    client: coordq.Client, url: str, processes: ProcessGroup, ids: list[str]
) -> int:
    """Starts a worker and then ends the one before it, over and over. Returns how often."""

    def start(number: int) -> BenchmarkProcess:
        worker = processes.worker(f"agents-{number}", url, "agents_app.py", *WORKER_OPTIONS)
        wait_until(lambda: "serves" in worker.log.read_text(), "a worker", within_s=PATIENCE_S)
        return worker

    old = start(0)
    number = last_progress = 0
    while ids and number < last_progress + STALLED_DEPLOYS:
        number += 1
        new = start(number)
        old.terminate()
        wait_until(lambda: not old.alive, "a worker exits", within_s=PATIENCE_S)  # noqa: B023 - it is called at once
        old = new
        unfinished = [task_id for task_id in ids if not client.tasks.get(task_id).state.ended]
        if unfinished != ids:
            last_progress = number
        ids = unfinished
    old.end()
    return number

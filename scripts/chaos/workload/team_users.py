"""The users of the jobs of `teams`. They are threads of each producer, so they have its faults.

A user starts a job and reads its stream, reconnecting each second. It cancels one job in three, in
the middle of the stream. At the end it reads the bill. After a kill, the producer's next process
takes over the open jobs, and reads their streams from the beginning.
"""

from __future__ import annotations

import json
import os
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from random import Random
from typing import Any, Final

import coordq
from chaos.history.journal import Journal, all_lines, monotonic_ms
from chaos.history.team_history import Team, read_team_line
from chaos.workload.producer_options import ProducerOptions
from chaos.workload.retry import retry_until_accepted
from chaos.workload.tasks import AGENT_RUN, AMPLE_BUDGET
from chaos.workload.teams import CANCELLED, ENDLESS, FINITE, Brief
from coordq.errors import NotFound, WaitTimeout

KINDS: Final = (CANCELLED, ENDLESS, FINITE)
TEAM_EVERY_S: Final = 3.0
OPEN_MAX: Final = 3
"""How many jobs a producer follows at once, so that a slow fleet does not get ever more."""
SMALL_BUDGET: Final = 20
CANCEL_AFTER_CHUNKS: Final = (6, 30)
READ_S: Final = 1.0
BILL_AFTER_S: Final = 2.5
"""The time between the end of the stream and the bill, in which late spending has to arrive."""


def start_team_users(options: ProducerOptions, load_ended: threading.Event) -> threading.Thread:
    """Returns a thread that starts jobs until the other load ends, and waits for their users."""
    return _start_thread(_start_jobs, options, load_ended)


def _start_thread(function: Callable[..., None], *args: object) -> threading.Thread:
    def run() -> None:
        try:
            function(*args)
        except Exception:  # noqa: BLE001 - it ends the producer, which the rule `exit` reports
            traceback.print_exc()
            os._exit(1)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def _start_jobs(options: ProducerOptions, load_ended: threading.Event) -> None:
    folder = Path(options.folder)
    prefix = f"team-{options.number}-"
    teams: dict[str, Team] = {}
    for line in all_lines(folder, f"{prefix}*.journal"):
        read_team_line(teams, line)
    journal = Journal(folder / f"{prefix}{monotonic_ms()}.journal")
    with retry_until_accepted(
        lambda: coordq.connect(options.url, namespace=options.namespace)
    ) as client:

        def start_user(number: int, job: str) -> threading.Thread:
            rng = Random(f"team {options.seed} {options.number} {number}")
            user = _User(client, journal, job, teams[job])
            return _start_thread(user.run, rng.randint(*CANCEL_AFTER_CHUNKS))

        users = [start_user(n, job) for n, job in enumerate(teams) if teams[job].read_ms is None]
        while not load_ended.is_set():
            users = [user for user in users if user.is_alive()]
            if len(users) >= OPEN_MAX:
                time.sleep(READ_S)
                continue
            number = len(teams)
            job = coordq.new_id(number % client.engine.shards)
            kind = KINDS[(options.number + number) % len(KINDS)]
            budget = SMALL_BUDGET if kind == ENDLESS else AMPLE_BUDGET
            team = teams[job] = Team(kind, f"tenant-{number % 2}", budget)
            journal.write("team-planned", job, monotonic_ms(), kind, team.tenant, budget)
            users.append(start_user(number, job))
            load_ended.wait(TEAM_EVERY_S)
        for user in users:
            user.join()


class _User:
    """Follows one job to its end."""

    def __init__(self, client: coordq.Client, journal: Journal, job_id: str, team: Team) -> None:
        self._client = client
        self._journal = journal
        self._id = job_id
        self._team = team
        self._cursor: str | None = None
        self._items: list[list[Any]] = []
        self._refusal = ""

    def run(self, cancel_after_chunks: int) -> None:
        """Starts the job if that is still needed, and records its stream and its bill."""
        team = self._team
        if not team.is_enqueued:
            retry_until_accepted(self._enqueue)
        job = coordq.Job(self._client, self._id)
        if team.kind == CANCELLED and team.cancelled_ms is None:
            self._read(job, until_items=cancel_after_chunks)
            retry_until_accepted(job.cancel)
            self._record("team-cancelled")
        self._read(job)
        time.sleep(BILL_AFTER_S)
        read_ms = monotonic_ms()
        bill = retry_until_accepted(lambda: job.cost(by=["model"]))
        costs = json.dumps({group.model: group.cost for group in bill.groups})
        self._record("team-reviewed", read_ms, self._refusal, json.dumps(self._items), costs)

    def _enqueue(self) -> None:
        team = self._team
        args = {"brief": asdict(Brief(self._id, team.tenant, team.kind))}
        self._client.tasks.enqueue(
            "team_lead", args, id=self._id, tenant=team.tenant, budget=team.budget, **AGENT_RUN
        )
        self._record("team-enqueued")

    def _read(self, job: coordq.Job, until_items: int | None = None) -> None:
        """Reads on from the cursor until the stream ends, or has had this many items."""

        def read_for_a_moment() -> bool:
            try:
                with suppress(WaitTimeout):
                    for item in job.stream(after=self._cursor, timeout=READ_S):
                        self._cursor = item.cursor
                        if item.kind in {"chunk", "drop"}:
                            fields = [item.kind, item.task_id, item.step, item.index, item.chunk]
                            self._items.append(fields)
                        if item.kind == "end" or len(self._items) == until_items:
                            return True
            except NotFound as error:
                self._refusal = error.code
            return bool(self._refusal)

        while not retry_until_accepted(read_for_a_moment):
            continue

    def _record(self, kind: str, *fields: object) -> None:
        self._journal.write(kind, self._id, monotonic_ms(), *fields)

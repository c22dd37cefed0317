"""Tests of the counters per agent, which outlive the child that counted."""

from __future__ import annotations

import json
import os
import signal
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.work.tasks.queues.worker_info import AgentCounts, read_worker_info
from coordq.work.worker import agent_counters
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.agent_stats import AgentStats, summarize
from coordq.work.worker.shared_claim_table import AGENT_ROWS, SharedClaimTable
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

CREW = """
    import asyncio
    from pathlib import Path
    from coordq import Agent, Reject

    ada, bob = Agent("ada", role="critic"), Agent("bob")

    @ada.task
    async def praise() -> str:
        return "good"

    @ada.task(max_attempts=1)
    async def despair() -> None:
        raise Reject("no")

    @bob.task
    async def wait(path: str) -> None:
        while not Path(path).exists():
            await asyncio.sleep(0.02)
"""


@pytest.fixture
def table() -> Iterator[SharedClaimTable]:
    table = SharedClaimTable.create(rows=2, shards=3)
    yield table
    table.close()


def test_parent_reads_the_counters_of_a_child(table: SharedClaimTable) -> None:
    """Rows belong to agents by name; rows and shards stay unchanged."""
    counters = AgentCounterTable([("ada", ["praise", "scold"]), ("bob", ["wait"])])
    table.mark_extended(2, 5)
    counters["praise"].succeeded += 2
    counters["scold"].failed += 1
    counters["scold"].worked_s += 1.5
    counters["coordq.expand"].succeeded += 1
    counters["unknown"].failed += 1

    counters.write(table, ["wait", "wait", "praise"])

    read = agent_counters.read(table, ["ada", "bob"])
    assert read == {
        "coordq": [1, 0, 0, 0],
        "ada": [2, 1, 1500, 1],
        "bob": [0, 0, 0, 2],
        "*": [0, 1, 0, 0],
    }
    assert agent_counters.read(table, ["ada", "bob"], exited=True)["bob"] == [0, 0, 0, 0]
    assert (table.extended_s(2), table.claims()) == (5, [])


def test_running_count_returns_to_zero(table: SharedClaimTable) -> None:
    """Else an idle agent would look busy for ever."""
    counters = AgentCounterTable([("ada", ["praise"])])
    counters.write(table, ["praise"])

    counters.write(table, [])

    assert agent_counters.read(table, ["ada"])["ada"] == [0, 0, 0, 0]


def test_many_agents_share_the_last_row(table: SharedClaimTable) -> None:
    """A heartbeat must not grow without limit, and no run may be missing from the totals."""
    agents = [(f"a{at}", [f"t{at}"]) for at in range(AGENT_ROWS + 10)]
    counters = AgentCounterTable(agents)
    for name, (task,) in agents:
        counters[task].succeeded += 1 + (name == "a3")

    counters.write(table, [])

    read = agent_counters.read(table, [name for name, _ in agents])
    assert len(read) == AGENT_ROWS
    assert (read["a3"][0], read["a29"][0], read["*"][0]) == (2, 1, 12)


def test_agents_with_the_same_name_share_a_row(table: SharedClaimTable) -> None:
    """A table has thirty rows."""
    counters = AgentCounterTable([("ada", ["praise"]), ("ada", ["scold"])])
    counters["praise"].succeeded += 1
    counters["scold"].succeeded += 1

    counters.write(table, [])

    assert agent_counters.read(table, ["ada", "ada"])["ada"] == [2, 0, 0, 0]


def test_idle_agents_are_not_reported() -> None:
    """So the heartbeat of a worker with thirty idle agents stays short."""
    reported = agent_counters.to_counts({"ada": [1, 0, 7, 0], "bob": [0, 0, 0, 0]})

    assert reported == {"ada": AgentCounts(succeeded=1, worked_ms=7)}


def agents(client: Client) -> dict[str, AgentStats]:
    """Return the stats of all agents by name."""
    return {one.name: one for one in client.agents.stats()}


def counts(client: Client, name: str) -> tuple[int, ...]:
    """Return an agent's succeeded, failed and running tasks, and the number of its workers."""
    one = agents(client).get(name)
    return () if one is None else (one.succeeded, one.failed, one.running, one.workers)


@pytest.mark.long
def test_stats_of_agents_cover_all_workers(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """They also outlive a crashed child."""
    (tmp_path / "crew.py").write_text(textwrap.dedent(CREW))
    crew = (str(tmp_path / "crew.py"),)
    settings = {"beat_s": 0.2, "lease_s": 60, "concurrency": 4}
    workers = [new_worker(targets=crew, **settings) for _ in range(2)]
    for _ in range(3):
        client.tasks.run("praise", wait_timeout=60)
    client.tasks.enqueue("despair")
    wait_until(lambda: counts(client, "ada") == (3, 1, 0, 2), what="the counters of all that")
    for worker in workers:
        os.kill(worker.children()[0], signal.SIGKILL)
    gate = tmp_path / "gate"
    waiting = client.tasks.enqueue("wait", {"path": str(gate)})
    wait_until(
        lambda: [one.name for one in client.agents.stats() if one.running] == ["bob"],
        what="the one that waits",
    )

    gate.touch()
    waiting.result(timeout=60)
    client.tasks.run("praise", wait_timeout=60)

    wait_until(lambda: counts(client, "ada") == (4, 1, 0, 2), what="the counters after the kill")
    wait_until(lambda: counts(client, "bob") == (1, 0, 0, 2), what="the end of the wait")
    ada, bob = agents(client)["ada"], agents(client)["bob"]
    assert (ada.roles, ada.workers) == (("critic",), 2)
    assert (ada.failed, ada.success_percent) == (1, 80.0)
    assert (bob.running, bob.roles, bob.failed) == (0, (), 0)


def test_stats_outlive_workers(new_worker: NewWorker, client: Client, tmp_path: Path) -> None:
    """A worker that stops saves its last runs; a killed one has saved them at intervals."""
    (tmp_path / "crew.py").write_text(textwrap.dedent(CREW))
    crew = (str(tmp_path / "crew.py"),)
    stopped = new_worker(targets=crew, beat_s=20, lease_s=120)
    client.tasks.run("praise", wait_timeout=60)
    stopped.stop()
    assert counts(client, "ada") == (1, 0, 0, 0)

    killed = new_worker(targets=crew, beat_s=0.2, lease_s=60)
    client.tasks.enqueue("despair")
    wait_until(lambda: counts(client, "ada")[:2] == (1, 1), what="the runs of both workers")
    killed.signal_all(signal.SIGKILL)
    (info,) = client.engine.execute(
        0, "KEYS", keys.worker(keys.root(client.engine.namespace, 0), "*")
    )
    client.engine.execute(0, "DEL", info)  # as after three leases

    assert counts(client, "ada") == (1, 1, 0, 0)
    assert client.agents.get("ada").success_percent == 50


def test_damaged_entries_in_the_info_of_a_worker_are_left_out() -> None:
    """The statistics of the other agents are still shown."""
    stored = {
        "agents": ["a", {"name": 7}, {"name": "good"}],
        "by_agent": {"bad": [], "good": {"succeeded": 1}},
    }
    info = read_worker_info(json.dumps(stored).encode())

    assert [(stats.name, stats.succeeded) for stats in summarize([info])] == [("good", 1)]

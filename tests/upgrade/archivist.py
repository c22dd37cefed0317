"""An application that stores data outside Redis, and later reads all of it.

    PHASE=write python archivist.py KIND...    with the release that is recorded
    PHASE=read python archivist.py KIND...     with the present code; fails if anything is missing

The kinds are `tasks` and `memory`. Only the public API of 0.4.0 is used, unless its presence is
checked. Nothing that `read` needs may expire. Add kinds, but do not change what one writes.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import coordq
from coordq import Client, Context
from coordq.errors import NotFound
from coordq.testing import check_replay

PHASE: Final = os.environ["PHASE"]
"""`write` or `read`. Steps return it, so a result shows which of them have run again."""
EXPORTS: Final = Path("exports", os.environ["COORDQ_NAMESPACE"])
WAIT_S: Final = 60
LARGE: Final = "Grüße " * 200_000
"""It is stored as a blob."""

agent = coordq.Agent("archivist")


async def large_phase() -> list[str]:
    return [PHASE, LARGE]


async def decline() -> None:
    raise PermissionError(f"declined in {PHASE}")


@agent.task
async def phase() -> str:
    return PHASE


@agent.task
async def report(ctx: Context, source: str) -> list[Any]:
    written_in, draft = await ctx.step("draft", large_phase)
    child = await ctx.wait_for(await ctx.spawn(phase))
    try:
        await ctx.step.options(max_attempts=1)("pay", decline)
    except PermissionError as error:
        payment = str(error)
    await ctx.wait_approval("publish", proposal="Publish it?")
    return [source == LARGE, draft == LARGE, written_in, child, payment, PHASE]


@agent.task
async def resumed(ctx: Context) -> list[Any]:
    written_in = ctx.state or PHASE
    await ctx.checkpoint(written_in)
    await ctx.wait_approval("publish")
    return [written_in, PHASE]


@agent.task
def builder(ctx: coordq.SyncContext) -> list[Any]:
    with ctx.workspace() as folder:
        ctx.step("small", (folder / "small").write_text, PHASE)
        ctx.wait_approval("publish")
        return [(folder / "small").read_text()]


RESULTS: Final = {
    "report": [True, True, "write", "write", "declined in write", "read"],
    "resumed": ["write", "read"],
    "builder": ["write"],
}


def expect(found: object, expected: object) -> None:
    assert found == expected, f"{found!r:.2000} is not {expected!r:.2000}"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "waited in vain"
        time.sleep(0.02)


@contextlib.contextmanager
def running(*command: str) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-m", "coordq", *command]) as process:
        try:
            yield
        finally:
            process.terminate()


def write_tasks(client: Client) -> None:
    """Leaves runs at an approval, and exports their journals."""
    ids = {"report": report.delay(LARGE).id, "resumed": resumed.delay().id}
    if hasattr(Context, "workspace"):
        ids["builder"] = builder.delay().id
    with running("worker", "archivist.py", "--processes", "1"):
        wait_until(lambda: all(map(client.tasks.approvals, ids.values())))
        wait_until(lambda: len(client.tasks.list(state="suspended")) == len(ids))
    for name, task_id in ids.items():
        client.tasks.journal(task_id).save(EXPORTS / f"{name}.json")
    (EXPORTS / "ids").write_text(json.dumps(ids))


def read_tasks(client: Client) -> None:
    tasks = client.tasks
    ids = json.loads((EXPORTS / "ids").read_text())
    for name in ids:
        check_replay(EXPORTS / f"{name}.json", agent)

    with running("worker", "archivist.py", "--processes", "1"):
        for name, task_id in ids.items():
            tasks.approve(task_id)
            wait_until(lambda one=task_id: (task := tasks.get(one)).held or task.state.ended)
            if tasks.get(task_id).held:  # The recording is from a machine with other folders.
                assert "The task's workspace was at" in tasks.why(task_id), tasks.why(task_id)
                tasks.resume(task_id)
            expect(tasks.result(task_id, timeout=WAIT_S), RESULTS[name])


class TopicEmbedder:
    """It knows that cats are pets, so only a stored vector leads from one word to the other."""

    name = "topics"
    threshold = 0.9

    def embed(self, texts: list[str]) -> list[list[float]]:
        return [[1.0, 0.0] if "cat" in text or "pet" in text else [0.0, 1.0] for text in texts]


def write_memory(client: Client) -> None:
    """Leaves entries of each kind in the cold store and one in Redis, and exports them."""
    memory = client.memory.using(me="ann", embedder=TopicEmbedder())
    weak = 0.01  # The supervisor moves such an entry to the cold store.
    memory.add("The deploy needs a review", importance=0.9)
    memory.add("The cat sleeps on the router", importance=weak)
    memory.add("Grüße: migrations lock tables", "semantic", weak, ["lesson"], data={"rows": [1]})
    memory.add("The bakery pays monthly", importance=weak, scope="tenant:bakery")
    memory.using("project").add("A long note. " * 2000, importance=weak)
    earlier = memory.add("The port is 80", importance=weak)
    memory.supersede(earlier.id, "The port is 443")
    forgotten = memory.add("The password is on a note", importance=weak)
    with running("supervisor"):
        wait_until(lambda: memory.stats().warm == 1 and not memory.using("project").stats().warm)
    memory.embed()
    memory.forget(forgotten.id)
    (EXPORTS / "forgotten").write_text(forgotten.id)
    (EXPORTS / "memories.jsonl").write_text("".join(memory.export(all_namespaces=True)))


def expect_entries(client: Client, lines: list[str]) -> None:
    """Checks each field of the lines. A later release may have more fields."""
    found = list(map(json.loads, client.memory.export(all_namespaces=True)))
    expect(len(found), len(lines))
    for entry, expected in zip(found, map(json.loads, lines), strict=True):
        expect({name: entry[name] for name in expected}, expected)


def read_memory(client: Client) -> None:
    lines = (EXPORTS / "memories.jsonl").read_text().splitlines()
    expect(len(lines), 7)
    expect_entries(client, lines)
    with coordq.connect(namespace=f"{EXPORTS.name}-imported") as empty:
        empty.memory.import_(lines)
        expect_entries(empty, lines)

    memory = client.memory.using(embedder=TopicEmbedder())
    expect(memory.embed(), 0)
    (by_meaning,) = memory.search("pet", tiers=["cold"])
    expect(by_meaning.content, "The cat sleeps on the router")
    (by_words,) = client.memory.search("migration", tags=["lesson"], tiers=["cold"])
    expect(by_words.data, {"rows": [1]})
    with contextlib.suppress(NotFound):
        expect(memory.get((EXPORTS / "forgotten").read_text()), "forgotten")

    # The old store must also accept changes.
    assert memory.forget(by_words.id)
    expect(client.memory.search("migration"), [])


KINDS: Final = {
    "tasks": {"write": write_tasks, "read": read_tasks},
    "memory": {"write": write_memory, "read": read_memory},
}

if __name__ == "__main__":
    EXPORTS.mkdir(parents=True, exist_ok=True)
    for kind in sys.argv[1:]:
        KINDS[kind][PHASE](coordq.get_client())

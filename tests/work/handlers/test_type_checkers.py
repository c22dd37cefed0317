"""What mypy and pyright say about a user's program, and about the examples in the docs."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]
PROGRAM = """
# pyright: strict
from datetime import timedelta
from typing import Annotated, Any, assert_type
from coordq import INJECTED, Agent, AsyncClient, Client, Context, Depends, Flow, SyncContext, Task
from coordq import TaskFunction
from coordq.testing import FakeContext

class Pool: ...
Database = Annotated[Pool, Depends(Pool)]
agent = Agent("a", task_defaults={"max_attempts": 1, "retry_on": OSError, "check_hints": False})
Agent("b", task_defaults={"max_attempts": "1"})  # wrong

def count(text: str) -> int:
    return len(text)

async def fetch(url: str) -> bytes:
    return url.encode()

@agent.task
def save(ctx: SyncContext, url: str, pool: Annotated[Pool, Depends(Pool)] = INJECTED) -> int:
    assert_type(pool, Pool)
    assert_type(ctx.client, Client)
    assert_type(ctx.spawn("other"), str)
    ctx.sleep(1)
    ctx.step("count", count, url).upper()  # wrong
    return ctx.step("count", count, url)

@agent.task(timeout=timedelta(seconds=3), priority="high", capabilities={"http"})
async def crawl(ctx: Context, url: str, *, pool: Database = INJECTED) -> str:
    assert_type(ctx.client, AsyncClient)
    assert_type(await (await save.enqueue(ctx.client, url)).result(), int)
    assert_type(await save.run(ctx.client, url), int)
    assert_type(await ctx.step("count", count, url), int)
    assert_type(await ctx.step("fetch", fetch, url), bytes)
    await ctx.wait_for([await ctx.spawn(save, {"url": url}, queue="disk")])
    print(ctx.client.taks)  # wrong
    ctx.sleep(1)  # wrong
    ctx.spawn(save)  # wrong
    ctx.checkpoint({})  # wrong
    ctx.wait_approval("publish")  # wrong
    ctx.step("count", count, url)  # wrong
    ctx.publish("pages", url)  # wrong
    save.enqueue(ctx.client, url)  # wrong
    assert_type(await (await save.delay_async(url)).result(), int)
    await save.options(queue="fast").delay_async(7)  # wrong
    await ctx.wait_for(ctx.spawn(save))  # wrong
    await ctx.step("fetch", fetch, 7)  # wrong
    await ctx.spawn(save, url=url)  # wrong
    await ctx.spawn(count)  # wrong
    print((await ctx.wait_approval("publish")).author)  # wrong
    await ctx.start_over()  # wrong
    return url

@agent.task()
def plain(ctx: Context, n: int, pool: Pool = Depends(Pool)) -> None: ...

@agent.task
def add(a: int, b: int) -> int:
    return a + b

agent.task(max_retries=3)  # wrong
agent.task(timeout="30s")
agent.task(timeout=[30])  # wrong
agent.task(priority="urgent")  # wrong
agent.task(capabilities="http")  # wrong
agent.task(at=0)  # wrong

by_url: TaskFunction[[str], int] = save
by_number: TaskFunction[[int], int] = save  # wrong
any_task: TaskFunction[..., Any] = crawl

def produce(client: Client) -> None:
    handle = save.enqueue(client, "u")
    assert_type(handle.result(), int)
    assert_type(handle.describe(), Task)
    assert_type(crawl.options(delay=1).run(client, url="u"), str)
    assert_type(next(plain.enqueue(client, 1).follow()), Task)
    client.tasks.enqueue("add", depends_on=[handle])
    assert_type(save.options(delay=5).delay("u").result(), int)
    save.delay(7)  # wrong
    save.enqueue(client)  # wrong
    save.enqueue(client, 7)  # wrong
    crawl.enqueue(client, uri="u")  # wrong
    save.delay(7)  # wrong
    save.options(countdown=5)  # wrong
    client.tasks.enqueue("add", queu="fast")  # wrong
    client.tasks.enqueue("add", max_attempts="3")  # wrong
    print(handle.describe().status)  # wrong

async def call_directly() -> None:
    assert_type(add(1, b=2), int)
    assert_type(save(FakeContext(), "u"), int)
    assert_type(await crawl(FakeContext(), "u"), str)
    add(1, "2")  # wrong
    save("u")  # wrong
    crawl(FakeContext(), "u")  # wrong

flow = Flow("f", queue="disk")
first = flow.task(add, {"a": 1, "b": 2})
flow.task("report", after=[first], on="always", timeout=5)
flow.task("report", afer=first)  # wrong
flow.task("report", after="add")  # wrong
flow.task("report", unique="key")  # wrong
"""


def write_programs(folder: Path) -> list[Path]:
    """Writes PROGRAM and the programs of the README into a folder, and returns their paths."""
    (folder / "program.py").write_text(PROGRAM)
    readme = (ROOT / "README.md").read_text()
    for number, code in enumerate(re.findall(r"```python\n(.*?)```", readme, re.DOTALL)):
        (folder / f"readme_{number}.py").write_text(code)
    return sorted(folder.glob("*.py"))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("checker", "options"),
    [
        pytest.param("mypy", [], id="mypy"),
        pytest.param(
            "basedpyright", ["--pythonpath", sys.executable], id="pyright", marks=pytest.mark.long
        ),
    ],
)
def test_typical_mistakes_are_reported_and_the_examples_are_clean(
    checker: str, options: list[str], tmp_path: Path
) -> None:
    """One run checks all programs, because analyzing coordq takes most of the time."""
    pytest.importorskip(checker)
    programs = map(str, write_programs(tmp_path))
    command = [sys.executable, "-m", checker, *options, "docs/examples", *programs]

    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    reported = set(re.findall(r"(\w+\.py:\d+):.* error:", run.stdout))
    lines = enumerate(PROGRAM.splitlines(), 1)
    mistakes = {f"program.py:{number}" for number, line in lines if line.endswith("# wrong")}
    assert reported == mistakes, run.stdout + run.stderr

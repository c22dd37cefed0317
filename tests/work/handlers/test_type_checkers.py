"""What mypy and pyright say about a user's tasks."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PROGRAM = """
from typing import Annotated, assert_type
from coordq import INJECTED, Agent, AsyncClient, Client, Context, Depends, Task
from coordq.testing import FakeContext

class Pool: ...
Database = Annotated[Pool, Depends(Pool)]
agent = Agent("a")

@agent.task
def save(ctx: Context[Client], url: str, pool: Annotated[Pool, Depends(Pool)] = INJECTED) -> int:
    assert_type(pool, Pool)
    assert_type(ctx.client, Client)
    return 1

@agent.task(timeout=3)
async def crawl(ctx: Context, url: str, *, pool: Database = INJECTED) -> str:
    assert_type(ctx.client, AsyncClient)
    assert_type(await (await save.enqueue(ctx.client, url)).result(), int)
    print(ctx.client.taks)  # wrong
    return url

@agent.task()
def plain(ctx: Context, n: int, pool: Pool = Depends(Pool)) -> None: ...

def helper(ctx: Context) -> None: ...

def use(client: Client) -> None:
    assert_type(save.enqueue(client, "u").result(), int)
    assert_type(crawl.options(delay=1).run(client, url="u"), str)
    assert_type(next(plain.enqueue(client, 1).follow()), Task)
    helper(FakeContext())
    save.enqueue(client)  # wrong
    save.enqueue(client, 7)  # wrong
    crawl.enqueue(client, uri="u")  # wrong
"""


@pytest.mark.slow
@pytest.mark.parametrize("checker", ["mypy", "basedpyright"])
def test_exactly_the_wrong_lines_are_reported(checker: str, tmp_path: Path) -> None:
    """Dependencies are not asked of a producer, and its other arguments are still checked."""
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "pyproject.toml").write_text(
        f"[tool.mypy]\nstrict = true\nfollow_imports = 'silent'\nmypy_path = '{ROOT}'\n"
        f"[tool.pyright]\ntypeCheckingMode = 'strict'\nextraPaths = ['{ROOT}']\n"
    )
    command = [sys.executable, "-m", checker, "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    reported = set(map(int, re.findall(r"program\.py:(\d+):.* error:", done.stdout)))
    wrong = {n for n, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert reported == wrong, done.stdout + done.stderr

"""What mypy and pyright say about a user's tasks."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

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


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One folder for all programs, so that mypy analyzes coordq once and then uses its cache."""
    folder = tmp_path_factory.mktemp("project")
    (folder / "pyproject.toml").write_text(
        f"[tool.mypy]\nstrict = true\nfollow_imports = 'silent'\nmypy_path = '{ROOT}'\n"
        f"[tool.pyright]\ntypeCheckingMode = 'strict'\nextraPaths = ['{ROOT}']\n"
    )
    return folder


def check(checker: str, project: Path, program: str) -> str:
    """What a type checker says about a program."""
    pytest.importorskip(checker)
    (project / "program.py").write_text(program)
    command = [sys.executable, "-m", checker, "program.py"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


@pytest.mark.parametrize("checker", ["mypy", "basedpyright"])
def test_exactly_the_wrong_lines_are_reported(checker: str, project: Path) -> None:
    """Dependencies are not asked of a producer, and its other arguments are still checked."""
    said = check(checker, project, PROGRAM)

    reported = set(map(int, re.findall(r"program\.py:(\d+):.* error:", said)))
    wrong = {n for n, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
    assert reported == wrong, said


def test_the_type_checker_sees_the_real_signature(project: Path) -> None:
    """The context and `async` are removed, arguments are checked, and results have their type."""
    said = check(
        "mypy",
        project,
        textwrap.dedent(
            """
            from coordq import Client
            from coordq import AsyncClient
            from coordq.work.handlers.agent import Agent
            from coordq.work.handlers.context import Context

            agent = Agent("a")

            @agent.task
            async def bare(ctx: Context, url: str, depth: int = 1) -> list[str]: ...

            @agent.task(timeout=3)
            def told(url: str) -> int: ...

            async def use(client: Client, aclient: AsyncClient) -> None:
                reveal_type(bare.enqueue(client, "u", depth=2).result())
                reveal_type(await (await bare.enqueue(aclient, "u")).result())
                reveal_type(told.enqueue(client, url="u").result())
                reveal_type(told.options(delay=3).run(client, "u"))
                reveal_type(await told.run(aclient, "u"))
                bare.enqueue(client)
                bare.enqueue(client, 7)
                told.enqueue(client, "u", depth=3)
            """
        ),
    )
    lines = [line.partition("program.py:")[2] for line in said.splitlines()]
    types = [line.split('"')[1] for line in lines if "Revealed type" in line]
    bad = {line.partition(":")[0] for line in lines if line.endswith("[call-overload]")}

    assert [kind.replace("builtins.", "") for kind in types] == [
        "list[str]",
        "list[str]",
        "int",
        "int",
        "int",
    ]
    assert bad == {"21", "22", "23"}, said

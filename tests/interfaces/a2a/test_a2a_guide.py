"""The examples of docs/teams/a2a.md run as they are written, but for the port."""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import coordq
from tests.fixtures.processes import NewThreadWorker
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

EXAMPLES = DOCS / "examples/agents"


@pytest.mark.long
def test_the_programs_of_the_guide_work_together(
    url: str,
    client: coordq.Client,
    tmp_path: Path,
    new_thread_worker: NewThreadWorker,
    *,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The SDK's client calls the agent."""
    pytest.importorskip("a2a")
    from tests.interfaces.a2a.a2a_setup import server, token

    monkeypatch.setenv("COORDQ_TOKEN", token("anybody"))
    with server(url) as (_, root):
        program = (EXAMPLES / "a2a_send.py").read_text().replace("http://127.0.0.1:8074", root)
        (tmp_path / "send.py").write_text(program)
        new_thread_worker(targets=[str(EXAMPLES / "a2a_writer.py")])
        wait_until(client.agents.list, what="the agent is registered")

        runpy.run_path(str(tmp_path / "send.py"))

    assert capsys.readouterr().out.splitlines()[-2:] == [
        "Queues keep work safe",
        "TASK_STATE_COMPLETED",
    ]


async def test_the_mounted_application_names_its_own_url(
    url: str, client: coordq.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client follows the URL in the card, so that must include the prefix."""
    pytest.importorskip("a2a")
    import httpx
    from a2a.client import ClientConfig, create_client

    from tests.interfaces.a2a.a2a_setup import request, send, token

    monkeypatch.setenv("COORDQ_URL", url)
    monkeypatch.setenv("SHOP_TOKEN", token("shop"))
    client.agents.register("writer", tasks=["shorten"])
    app = runpy.run_path(str(EXAMPLES / "a2a_web.py"))["app"]
    headers = {"Authorization": f"Bearer {token('shop')}"}
    http = httpx.AsyncClient(transport=httpx.ASGITransport(app), headers=headers)

    async with app.router.lifespan_context(app), http:
        config = ClientConfig(streaming=False, polling=True, httpx_client=http)
        agent = await create_client("https://agents.example.com/a2a/agents/writer", config)
        task = await send(agent, request("hello"))

    assert client.tasks.get(task.id).spec.headers["a2a-caller"] == "shop"


@pytest.mark.parametrize(
    "module",
    ["sse_starlette", *(pytest.param(one, marks=pytest.mark.long) for one in ("a2a", "uvicorn"))],
)
def test_the_command_names_the_missing_extra(module: str) -> None:
    """Another extra may have installed some of the packages."""
    code = (
        f"import sys; sys.modules[{module!r}] = None; import coordq.interfaces.cli as c; c.main()"
    )

    done = subprocess.run(
        [sys.executable, "-c", code, "a2a"], capture_output=True, text=True, check=False
    )

    assert done.returncode == 2
    assert "pip install 'coordq[a2a]'" in done.stderr
    assert "Traceback" not in done.stderr

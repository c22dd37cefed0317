"""What agents need in order to work through a plan when not everything goes well."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from tests.interfaces.mcp.support import MCPServerProcess

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def namespace() -> str:
    """One for the module, like its server. Each test has its own plan."""
    return f"mcp-{coordq.new_id()}"


@pytest.fixture(scope="module")
def server(
    redis_url: str, namespace: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[MCPServerProcess]:
    with MCPServerProcess(tmp_path_factory.mktemp("mcp"), f"{redis_url}?ns={namespace}") as server:
        yield server


async def test_an_item_that_has_ended_is_repeated_by_setting_it_to_todo(
    server: MCPServerProcess,
) -> None:
    """The run must not silently overwrite a status that the tool has accepted."""
    async with server.connect("ada") as call:
        await call("agent_register")
        items = {"a": {}, "b": {"task": "build", "options": {"queue": "none"}}}
        run = (await call("plan_edit", plan="again", items=items, start=["b"]))["started"]["b"]
        first = await call("task_claim", plan="again")
        early = {"a": {"status": "done"}, "c": {}}
        assert "task_finish" in await call.error("plan_edit", plan="again", items=early)
        await call("task_fail", token=first["token"], error="unclear", retry=False)
        await call("task_cancel", id=run)

        todo = {"a": {"status": "todo"}, "b": {"status": "todo"}}
        edited = await call("plan_edit", plan="again", items=todo, start=["b"])
        assert edited["started"]["b"] != run
        assert (await call("plan_show", plan="again"))["counts"] == {"todo": 1, "queued": 1}
        assert (await call("task_claim", plan="again"))["item"]["id"] == "a"

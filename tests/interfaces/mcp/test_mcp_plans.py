"""What agents need in order to work through a plan when not everything goes well."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from coordq import Client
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

        refused = await call("plan_edit", plan="again", start=["b"])
        assert "set it to todo" in refused["not_started"]["b"]["message"]

        todo = {"a": {"status": "todo"}, "b": {"status": "todo"}}
        edited = await call("plan_edit", plan="again", items=todo, start=["b"])
        assert edited["started"]["b"] != run
        assert (await call("plan_show", plan="again"))["counts"] == {"todo": 1, "queued": 1}
        assert "assignee" not in await call("plan_show", plan="again", item="a")
        assert (await call("task_claim", plan="again"))["item"]["id"] == "a"


async def test_results_and_errors_of_items_reach_the_next_agent(
    server: MCPServerProcess, client: Client
) -> None:
    """They are kept for a day, since a model needs longer than the ten minutes of other tasks."""
    items = {"a": {}, "b": {"after": ["a"]}, "c": {"task": "build", "options": {"queue": "none"}}}
    async with server.connect("ada") as call:
        await call("agent_register")
        edited = await call("plan_edit", plan="results", items=items, start=["c"])
        first = await call("task_claim", plan="results")
        await call("task_finish", token=first["token"], result={"table": "refunds"})
        for run in first["id"], edited["started"]["c"]:
            assert client.tasks.get(run).spec.result_ttl == 86_400

        second = await call("task_claim", plan="results")
        assert second["earlier_items"]["a"]["result"] == {"table": "refunds"}
        await call("task_fail", token=second["token"], error="no access")
        third = await call("task_claim", plan="results", wait=30)
        assert third["last_error"] == "no access"
        await call("task_fail", token=third["token"], error="still none", retry=False)
        shown = await call("plan_show", plan="results", item="b")
        assert "still none" in shown["outcome"]["error"]


async def test_an_agent_that_gets_no_item_is_told_why(server: MCPServerProcess) -> None:
    """Most of these items never become free by waiting."""
    items = {
        "late": {"after": ["tpyo"]},
        "held": {},
        "odd": {"status": "pending"},
        "job": {"task": "build"},
        "rust": {"capabilities": ["rust"]},
    }
    expected = {
        "held": "ada has it",
        "odd": "status is pending",
        "job": "`start` of plan_edit",
        "rust": "needs {'capabilities': ['rust']}",
        "late": "after tpyo (not in the plan)",
    }
    async with server.connect("ada") as call:
        await call("agent_register")
        await call("plan_edit", plan="stuck", items=items)
        await call("task_claim", plan="stuck")
        reasons = (await call("task_claim", plan="stuck"))["reasons"]
        assert [name for name, text in expected.items() if text not in reasons[name]] == []
        assert list(reasons)[-1] == "late"
        await call("plan_edit", plan="stuck", items=dict.fromkeys(items))
        assert (await call("task_claim", plan="stuck"))["note"] == "No item is left to do."


async def test_errors_name_the_tool_to_use_next(server: MCPServerProcess) -> None:
    """A model cannot pass `again=True` or call `client.plans.open`."""
    items = {"old": {"status": "done"}, "job": {"task": "build"}}
    async with server.connect("ada") as call:
        await call("agent_register")
        await call("plan_edit", plan="hints", items=items)
        for item, tool in {"old": "plan_edit", "job": "plan_edit", "tpyo": "plan_show"}.items():
            assert tool in await call.error("task_claim", plan="hints", item=item)
        assert "plan_show" in await call.error("task_claim", plan="hnits")
        assert "agent_list" in await call.error("message_send", to="nobody", body="hello")


@pytest.mark.parametrize("field", ["depends_on", "dependencies", "blockedBy"])
async def test_a_dependency_under_another_name_is_pointed_to_after(
    server: MCPServerProcess, field: str
) -> None:
    """Tasks have `depends_on`. In an item's `fields` it would be stored, and have no effect."""
    async with server.connect("ada") as call:
        error = await call.error("plan_edit", plan="names", items={"b": {field: ["a"]}})
    assert "did you mean 'after'" in error

"""The pages of flows, in a browser."""

from __future__ import annotations

from pathlib import Path

import pytest

import coordq
from coordq import Client, Flow
from coordq.errors import FlowFailed
from coordq.interfaces.cli.demo.flow import audit_flow
from coordq.testing import InProcessWorker
from coordq.work.flows.status.causes import Blocker, mark_stuck
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.interfaces.dashboard.test_dashboard_hostile_text import TEXTS, check_pages

pytestmark = pytest.mark.integration

agent = coordq.Agent("flows")


@agent.task
async def load(item: int = 0, error: str = "") -> int:
    if error:
        raise ValueError(error)
    return item


@pytest.mark.long
def test_a_flow_is_followed_retried_and_cancelled(client: Client, tab: Tab) -> None:
    """The graph changes without a reload and keeps the focus, and the page says why it stands."""
    flow = Flow("import")
    first = flow.task("load", key="first")
    flow.task("load", {"error": "no disk"}, key="second", after=first, max_attempts=1)
    handle = client.flows.run(flow)
    tab.open("/flows")
    tab.follow(tab.link("import"))
    expect(tab.page.locator("#why")).to_contain_text("The flow waits for the node first.")
    tab.tab_to(tab.link("second: waiting"))

    with InProcessWorker(client, agent, drain_timeout=0):
        expect(tab.link("second: failed")).to_be_focused()
        expect(tab.page.locator("#why")).to_contain_text("no disk")
    tab.button("Retry").click()
    expect(tab.link("second: ready")).to_be_visible()
    expect(tab.link("first: succeeded")).to_be_visible()
    tab.button("Cancel").click()
    expect(tab.dialog).to_contain_text("It has 1 of them now.")
    tab.button("Cancel the flow").click()
    expect(tab.link("second: cancelled")).to_be_visible()
    assert handle.describe().state == "cancelled"

    tab.follow(tab.link("first: succeeded"))
    assert tab.page.url.endswith(f"/tasks/show?id={handle.describe().node('first').id}")


@pytest.mark.long
@pytest.mark.parametrize("files", [60, 2480])
def test_similar_nodes_share_a_box(client: Client, tab: Tab, files: int) -> None:
    """The box leads to the table of its nodes. With 2,480 files, the flow has 5,000 nodes."""
    handle = client.flows.run(audit_flow([Path(f"{at}.py") for at in range(files)]))
    tab.open(f"/flows/show?id={handle.id}")
    expect(tab.page.locator(".box")).to_have_count(4)

    tab.follow(tab.content.get_by_role("link", name="audit_and_publish: "))
    tab.follow(tab.link("Next"))

    expect(tab.content).to_contain_text(f"51 to {min(files, 100)} of {files:,} nodes")
    expect(tab.rows("Nodes").filter(has_not_text="audit_and_publish")).to_have_count(0)
    tab.follow(tab.link("Show all nodes"))
    tab.page.get_by_label("Node or task contains").fill("REPORT")
    tab.follow(tab.button("Filter"))
    expect(tab.rows("Nodes")).to_have_count(1)


def test_a_stuck_flow_is_stuck_on_every_page(client: Client, dashboard: DashboardProcess) -> None:
    """The overview must not call it running."""
    flow = Flow("import")
    flow.task("load")
    view = client.flows.run(flow).describe()
    assert client.engine.run(mark_stuck(view.id, view.progressed_ms, Blocker("a", "no worker")))

    for path in ("/", "/flows", f"/flows/show?id={view.id}"):
        assert "stuck</span>" in dashboard.content(path, dashboard.cookie()), path


@pytest.mark.long
def test_a_long_chain_has_only_the_table(client: Client, tab: Tab) -> None:
    """No two of its nodes are similar, so the picture would have a box for each."""
    flow = Flow("chain")
    flow.chain(*["load"] * 301)

    tab.open(f"/flows/show?id={client.flows.run(flow).id}&state=waiting")

    expect(tab.content).to_contain_text("too many different nodes for a picture")
    expect(tab.content).to_contain_text("1 to 50 of 300 nodes")


@pytest.mark.long
def test_flows_are_filtered_and_paged(client: Client, tab: Tab) -> None:
    """The list does not count the flows that it has not read."""
    for name in ["old"] + ["new"] * 51:
        flow = Flow(name)
        flow.task("load")
        handle = client.flows.run(flow)
    handle.cancel()
    tab.open("/flows")
    expect(tab.content).to_contain_text("1 to 50 of more than 50 flows")

    tab.follow(tab.link("Next"))
    expect(tab.content).to_contain_text("51 to 52 of 52 flows")
    for query in ("name=old", "state=cancelled"):
        tab.open(f"/flows?{query}")
        expect(tab.rows("Flows")).to_have_count(1)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["script", pytest.param("megabyte", marks=pytest.mark.long)])
def test_hostile_text_in_a_flow(client: Client, tab: Tab, kind: str) -> None:
    """It is in the description, a condition on an edge, an error and the reason of a cancel."""
    text, name = TEXTS[kind], "W" * 100
    flow = Flow(name, description=text[:1000])
    first = flow.task("load", {"error": text}, key=name, max_attempts=1)
    flow.task(name, key="second", after=first, when="tag == '</text><b class=evil>'")
    cancelled, failed = client.flows.run(flow), client.flows.run(flow)
    cancelled.cancel(text[:1000])
    with InProcessWorker(client, agent, drain_timeout=0), pytest.raises(FlowFailed):
        failed.result(60)

    check_pages(tab, "/flows", *(f"/flows/show?id={one.id}" for one in (cancelled, failed)))
    expect(tab.page.locator("#picture")).to_contain_text("<b class=evil>")

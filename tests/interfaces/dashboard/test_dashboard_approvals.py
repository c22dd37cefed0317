"""Proposals are approved and rejected in a browser, and a worker's handler gets the answer."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client, Context
from coordq.errors import ApprovalRejected
from coordq.testing import InProcessWorker
from tests.interfaces.dashboard.browsing import NewTab, Tab, expect
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

TOKEN = "token-of-ada-0123456789"
PAUSE_ANIMATIONS = """() => {
    const animate = Element.prototype.animate;
    Element.prototype.animate = function (...args) { animate.apply(this, args).pause(); };
}"""
"""Makes the moment after an update last, so that the speed of the machine does not count."""
agent = coordq.Agent("editor")


@agent.task
async def publish(ctx: Context, drafts: list[str]) -> list[Any]:
    try:
        answers = [await ctx.wait_approval("publish", proposal=draft) for draft in drafts]
    except ApprovalRejected as error:
        return ["rejected", error.facts["by"], error.facts["note"]]
    return ["approved", answers[-1].by, answers[-1].note]


@pytest.fixture
def tab(
    client: Client, new_dashboard: NewDashboard, new_tab: NewTab, tmp_path: Path
) -> Iterator[Tab]:
    """Ada's tab, and a worker."""
    (tmp_path / "tokens").write_text(f"ada approve {TOKEN}")
    with InProcessWorker(client, agent, drain_timeout=0):
        yield new_tab(new_dashboard("--token-file", str(tmp_path / "tokens")), TOKEN)


def propose(client: Client, *drafts: str) -> coordq.TaskHandle[Any]:
    handle = client.tasks.enqueue("publish", {"drafts": drafts})
    wait_until(lambda: client.tasks.approvals(handle.id), what="the proposal")
    return handle


@pytest.mark.long
def test_the_handler_receives_the_answer_the_note_and_the_user(client: Client, tab: Tab) -> None:
    """Enter in the note answers nothing. A task's own page can answer too."""
    good, bad = propose(client, "a good draft"), propose(client, "a bad draft")
    tab.open("/approvals")
    card = tab.page.locator(".proposal", has_text="a bad draft")

    card.get_by_label("Note").fill("Too")
    card.get_by_label("Note").press("Enter")
    card.get_by_label("Note").press_sequentially(" long & größer")
    card.get_by_role("button", name="Reject").click()
    expect(card).to_have_count(0)
    assert bad.result(60) == ["rejected", "ada", "Too long & größer"]

    tab.follow(tab.link("publish"))
    tab.page.get_by_label("Note").fill("Fine")
    tab.button("Approve publish").click()
    expect(tab.page.get_by_label("Result", exact=True)).to_contain_text("approved")
    assert good.result(60) == ["approved", "ada", "Fine"]


def test_an_answer_to_an_earlier_proposal_is_refused(client: Client, tab: Tab) -> None:
    """Ada must not approve a second draft because she has read the first."""
    handle = propose(client, "first draft", "second draft")
    tab.open("/approvals")
    tab.button("Live updates").click()
    tab.page.get_by_label("Note").fill("About the first")
    client.tasks.approve(handle.id, by="bob")
    wait_until(lambda: [one.proposal for one in client.tasks.approvals()] == ["second draft"])

    tab.button("Approve publish").click()

    expect(tab.page.locator(".toast.bad")).to_be_visible()
    expect(tab.page.get_by_label("Proposal")).to_have_text("second draft")
    expect(tab.page.get_by_label("Note")).to_have_value("")
    assert [one.proposal for one in client.tasks.approvals()] == ["second draft"]


@pytest.mark.long
def test_a_note_stays_with_its_proposal(client: Client, tab: Tab) -> None:
    """While Ada types, someone else answers the proposal above, and a new one arrives."""
    propose(client, "draft one")
    propose(client, "draft two")
    tab.open("/approvals")
    above, mine = client.tasks.approvals()
    note = tab.page.locator(".proposal", has_text=mine.proposal).get_by_label("Note")
    note.press_sequentially("Hlf")
    note.press("ArrowLeft")
    note.press("ArrowLeft")

    client.tasks.approve(above.task_id)
    propose(client, "draft three")
    expect(tab.page.get_by_label("Proposal")).to_have_text([mine.proposal, "draft three"])
    tab.page.keyboard.type("a")

    expect(note).to_have_value("Half")
    expect(tab.page.get_by_label("Note").last).to_have_value("")


@pytest.mark.long
def test_a_click_does_not_reach_a_proposal_that_has_just_moved(client: Client, tab: Tab) -> None:
    """Bob answers the proposal at which Ada points, and the next one moves under her pointer."""
    propose(client, "draft one")
    propose(client, "draft two")
    tab.open("/approvals")
    above, below = client.tasks.approvals()
    tab.button("Approve publish").first.hover()
    box = tab.button("Approve publish").first.bounding_box()
    assert box
    tab.page.evaluate(PAUSE_ANIMATIONS)
    client.tasks.approve(above.task_id, by="bob")
    expect(tab.page.get_by_label("Proposal")).to_have_text([below.proposal])

    tab.page.mouse.click(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    tab.page.evaluate("document.getAnimations().forEach((one) => one.finish())")
    tab.button("Reject publish").click()

    assert client.tasks.result(below.task_id, timeout=60)[0] == "rejected"


@pytest.mark.long
def test_a_double_click_answers_one_proposal(client: Client, tab: Tab) -> None:
    """Its second click may come when the next proposal is there."""
    handle = propose(client, "draft")
    tab.open("/approvals")
    tab.button("Approve publish").hover()

    tab.page.mouse.down(click_count=2)
    tab.page.mouse.up(click_count=2)
    tab.button("Reject publish").click()

    assert handle.result(60)[0] == "rejected"

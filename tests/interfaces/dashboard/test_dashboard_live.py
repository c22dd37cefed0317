"""Pages update themselves without disturbing the user, and show output as it streams."""

from __future__ import annotations

import re
import threading

import pytest

import coordq
from coordq import Client, Context
from coordq.testing import InProcessWorker
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration


@pytest.mark.long
def test_an_update_keeps_focus_text_and_scroll_position(client: Client, tab: Tab) -> None:
    """A filter that is half typed survives, and so does the focus on a row that moves."""
    for number in range(30):
        client.tasks.enqueue("job", queue=f"queue-{number:02}")
    tab.open("/queues")
    tab.page.get_by_label("Name contains").fill("half typ")
    tab.page.get_by_label("Sort by").select_option("Backlog")
    button = tab.button("Pause queue-20")
    button.focus()
    top = "element => Math.round(element.getBoundingClientRect().top)"
    before = button.evaluate(top)
    assert tab.page.evaluate("scrollY") > 0

    client.tasks.enqueue("job", queue="a-new-first-row")
    expect(tab.rows("Queues")).to_have_count(31)

    expect(button).to_be_focused()
    assert button.evaluate(top) == pytest.approx(before, abs=1)
    expect(tab.page.get_by_label("Name contains")).to_have_value("half typ")
    expect(tab.page.get_by_label("Sort by")).to_have_value("backlog")


def test_updates_can_be_paused(client: Client, tab: Tab) -> None:
    """A paused page asks for nothing, however much time passes. Open details stay open."""
    tab.page.clock.install()
    tab.open("/")
    tab.page.get_by_text("Show the charts as a table").click()
    tab.button("Live updates").click()
    client.tasks.enqueue("job")
    tab.page.evaluate("""() => {
        const real = fetch
        window.requests = 0
        window.fetch = (...given) => (window.requests++, real(...given))
    }""")

    tab.page.clock.run_for(60_000)
    assert tab.page.evaluate("requests") == 0
    tab.button("Live updates").click()

    expect(tab.link("Ready 1")).to_be_visible()
    expect(tab.rows("Activity").first).to_be_visible()
    assert tab.page.evaluate("requests") > 0


@pytest.mark.long
def test_an_update_keeps_what_is_open_in_a_task(client: Client, tab: Tab) -> None:
    """Cards come and go while a task runs. The user reads on in a step and in the arguments."""
    agent, go_on = coordq.Agent("reader"), threading.Event()

    @agent.task
    async def read(ctx: Context, lines: list[int]) -> int:
        await ctx.step("first", lambda: "the first result")
        await wait_until_async(go_on.is_set)
        await ctx.step("second", lambda: "the second result")
        ctx.log("done")
        return len(lines)

    handle = client.tasks.enqueue("read", {"lines": list(range(5000))})
    arguments = tab.page.get_by_label("Arguments")
    with InProcessWorker(client, agent, drain_timeout=0):
        tab.open(f"/tasks/show?id={handle.id}")
        tab.page.locator("summary", has_text="first").click()
        arguments.focus()
        arguments.evaluate("element => element.scrollTop = 300")
        go_on.set()
        expect(tab.page.get_by_label("Result", exact=True)).to_have_text("5000")

    expect(tab.page.get_by_text("the first result")).to_be_visible()
    expect(tab.page.get_by_text("the second result")).to_be_hidden()
    assert arguments.evaluate("one => [one.scrollTop, one === document.activeElement]") == [
        300,
        True,
    ]


@pytest.mark.long
def test_output_is_shown_as_it_streams(client: Client, tab: Tab) -> None:
    """The output of a step that has failed goes away, and that of its retry is shown."""
    agent, turns = coordq.Agent("writer"), threading.Semaphore(0)
    texts = iter(["wrong", "right"])

    async def draft(ctx: Context) -> None:
        text = next(texts)
        await ctx.emit(f"{text} ")
        await wait_until_async(lambda: turns.acquire(blocking=False))
        await ctx.emit("answer")
        if text == "wrong":
            raise ValueError(text)

    @agent.task
    async def write(ctx: Context) -> None:
        await ctx.step("plan", ctx.emit, {"pages": 2})
        await ctx.step("draft", draft, ctx)

    handle = client.tasks.enqueue("write", max_attempts=1)
    output = tab.page.get_by_label("Output")
    tab.open(f"/tasks/show?id={handle.id}")
    expect(output).to_be_hidden()
    with InProcessWorker(client, agent, drain_timeout=0):
        expect(output).to_have_text(re.compile(r'^plan\{"pages": ?2\}\s+draftwrong $'))
        turns.release()
        expect(output).not_to_contain_text("wrong")
        tab.button("Retry").click()
        expect(output).to_have_text(re.compile(r"\}\s+draftright $"))
        turns.release()
        expect(output).to_have_text(re.compile(r'^plan\{"pages": ?2\}\s+draftright answer$'))

"""Scripts, control characters and a megabyte of text do no harm, wherever they come from."""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.parse import quote

import pytest

import coordq
from coordq import Client, Context
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests.interfaces.dashboard.browsing import DESKTOP, PHONE, Tab, expect
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

SCRIPT = "\"'></pre><script>alert(1)</script><img src=//evil.test class=evil hx-get=/x>{{7*7}}"
CONTROLS = "\x00\x07\x1b[2J\r\x7f\x85\u202e\u2028"
TEXTS = {
    "script": SCRIPT + CONTROLS + "`x`" * 10,
    "surrogate": "a\ud800b\udcffc",
    "megabyte": "`W" * 1000 + "W" * 500_000 + "`W" * 249_000,
}
KINDS = ["script", *(pytest.param(kind, marks=pytest.mark.long) for kind in list(TEXTS)[1:])]
UNPRINTABLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e\ud800-\udfff\ufffd]")
PAGE_MAX = 400_000
"""Characters of HTML. It is far less than one of the texts has."""

agent = coordq.Agent("hostile")


@agent.task
async def work(ctx: Context, kind: str, ending: str, **_: Any) -> str:
    text = TEXTS[kind]
    ctx.log(text)
    ctx.progress(1, 2, text[:200])
    await ctx.step(text[:200], _emit, ctx, text)
    await ctx.spawn("child", key=text[:200], detached=True)
    if ending == "ask":
        await ctx.wait_approval(text[:200], proposal={text[:200]: text[:200_000]})
    if ending == "fail":
        raise type(text[:200] if text.isascii() and text.isprintable() else "Bad", (OSError,), {})(
            text
        )
    return text


async def _emit(ctx: Context, text: str) -> str:
    for start in range(0, len(text), 60_000):
        await ctx.emit(text[start : start + 60_000])
    return text[:200_000]


def check_harmless(tab: Tab) -> None:
    """The tab itself notices scripts that run or are blocked, and requests to other hosts."""
    assert tab.page.locator(".evil, main script").count() == 0
    assert not UNPRINTABLE.search(tab.page.locator("main").inner_text()), tab.page.url[:200]
    assert len(tab.page.content()) < PAGE_MAX, tab.page.url[:200]
    for size in (PHONE, DESKTOP):
        tab.page.set_viewport_size(size)
        tab.check_width()


def check_pages(tab: Tab, *paths: str) -> None:
    for path in paths:
        tab.open(path)
        check_harmless(tab)


@pytest.mark.parametrize("kind", ["script", pytest.param("megabyte", marks=pytest.mark.long)])
def test_text_from_a_handler(client: Client, tab: Tab, kind: str) -> None:
    """It is in arguments, results, errors, logs, keys of steps, output and proposals."""
    name, text = "W" * 100, TEXTS[kind]  # names cannot be worse than long
    options: dict[str, Any] = {"tenant": name, "max_attempts": 1}
    handles = [
        client.tasks.enqueue("work", {"kind": kind, "ending": end, text[:200]: text}, **options)
        for end in ("return", "fail", "ask")
    ]
    longest = client.tasks.enqueue(name, queue=name, **options)
    with InProcessWorker(client, agent, drain_timeout=0):
        wanted = ["succeeded", "failed", "suspended"]
        wait_until(lambda: [one.describe().state for one in handles] == wanted, what="the tasks")

    for handle in handles:
        tab.open(f"/tasks/show?id={handle.id}")
        expect(tab.page.get_by_label("Output")).to_contain_text(text[-20:])
        expect(tab.page.get_by_label("Log", exact=True)).to_contain_text(text[:40])
        check_harmless(tab)
    group = client.dead_letters.groups()[0].key
    check_pages(tab, "/", "/queues", "/tasks", f"/tasks/show?id={longest.id}", "/approvals")
    check_pages(tab, f"/dead-letters?group={group}")
    tab.button("Delete " + client.dead_letters.groups()[0].type).click()
    expect(tab.dialog).to_contain_text("Delete 1 dead letter?")


@pytest.mark.parametrize("kind", KINDS)
def test_text_from_a_worker_of_another_make(client: Client, tab: Tab, kind: str) -> None:
    """Our worker shortens errors and refuses lone surrogates, but Redis holds whatever it gets."""
    text, paths = TEXTS[kind], []
    error = {"type": text[:200], "message": text, "traceback": text[:9000], "reason": text[:200]}
    for outcome, body in (("succeeded", {text[:200]: text}), ("failed", error)):
        task_id = client.tasks.enqueue("job").id
        fence = client.tasks.claim(task_id, me="hand").fence
        call = finish(0, [TaskOutcome(outcome, task_id, fence, json.dumps(body).encode())])
        assert client.engine.run(call).statuses == ("ok",)
        paths += [f"/tasks/show?id={task_id}"]
        assert tab.page.request.get(f"/tasks/json?id={task_id}").json()["id"] == task_id

    check_pages(tab, *paths, "/tasks", "/dead-letters")
    tab.follow(tab.rows("Groups of errors").get_by_role("link"))
    expect(tab.rows("Tasks")).to_have_count(1)


def hostile_queries() -> list[str]:
    names = (
        "id q sort start cursor state queue name tenant since until error group range after view"
        " zone zones type scope namespace"
    )
    values = [quote(TEXTS["script"]), "%ED%A0%80%FF", "-1", "9" * 5000, "9999-12-31", "%60W" * 9000]
    return [f"{name}={value}" for name in names.split() for value in values]


@pytest.mark.long
def test_no_parameter_breaks_a_page(client: Client, dashboard: DashboardProcess) -> None:
    """Each page answers with its content or with a refusal, and logs no exception."""
    from coordq.interfaces.dashboard.pages import PAGES

    cookie, task_id = dashboard.cookie(), client.tasks.enqueue("job").id
    for page in PAGES:
        for query in hostile_queries():
            answer = dashboard.request(f"{page.path}?id={task_id}&{query}", Cookie=cookie)

            assert answer.status < 500, f"{page.path}?{query[:50]}\n{dashboard.log()[-2000:]}"
            assert page.template is None or "<script>" not in answer.text


def test_a_script_in_a_parameter(client: Client, tab: Tab) -> None:
    """Pages repeat parameters in fields, links, hidden inputs and errors."""
    client.tasks.enqueue("job")
    text = quote(TEXTS["script"] + "W" * 500)
    tab.tolerate("status of 40[04]")

    check_pages(
        tab,
        f"/tasks/show?id={text}",
        f"/tasks?queue=default&{text}={text}",
        f"/tasks?name={text}&since={text}",
        f"/queues?q={text}&sort={text}",
        f"/queues?start={text}",
        f"/dead-letters?error={text}&group={text}",
    )

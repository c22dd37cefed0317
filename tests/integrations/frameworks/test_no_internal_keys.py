"""No page of the dashboard shows a key that coordq has generated, apart from the JSON view."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
from starlette.testclient import TestClient

from benchmarks.provider import LocalProvider
from coordq import Agent, Backoff, Client, Context, current_context
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import TaskFailed
from coordq.integrations.any_agent import durable_models
from coordq.interfaces.dashboard import create_app
from coordq.testing import InProcessWorker
from dashboard import sample
from tests.integrations.frameworks import test_timeline_parallel as parallel
from tests.interfaces.dashboard.test_dashboard_states import add_dead_message, words
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:Model .* is deprecated by its provider"),
]

INTERNAL = re.compile(
    r"""
    \S*\bclerk/\S* | \S*\[call_\S* | \S*/\d+/\S* | \S*\#\d+/\S*  # the keys of agents' steps
    | \b[a-z]:\d+:\S*                                           # an encoded backoff
    | \S*\{[\w-]+:\d+\}\S* | \S+@\w{22}\b                       # a Redis key, a plan's task
    """,
    re.VERBOSE,
)
agent = Agent("desk")


def refund(amount: float) -> str:
    """Has a step of its own, and then fails."""
    current_context().step("look-up", str, amount)
    raise ValueError("the bank is closed")


@agent.task(max_attempts=1)
async def help_desk(integration: str, url: str, *, undoes: bool = False) -> None:
    try:
        await parallel.INTEGRATIONS[integration](url)
    except Exception:
        if undoes:
            await current_context().step("undo", str)
        raise


@agent.task(backoff=Backoff.fixed("10m"))
async def ship(ctx: Context) -> None:
    await ctx.step.options(backoff=Backoff.fixed("10m"))("weigh", int, "heavy")


def crawl(client: Client, *starts: str) -> Iterator[tuple[str, str]]:
    """Yields the address and the text of every page that links lead to."""
    browser = TestClient(create_app(client, authorize=lambda _: "ada"))
    found = list(starts)
    for address in found:
        markup = wait_until(
            lambda at=address: 'class="loading"' not in (text := browser.get(at).text) and text
        )
        yield address, words(markup)
        for link in map(html.unescape, re.findall(r'href="(/(?!static/)[^"#]*)', markup)):
            is_same_content = re.search(r"[?&](sort|range|since|until)=", link)
            if link not in found and not is_same_content and urlsplit(link).path != "/tasks/json":
                found.append(link)


def test_no_page_shows_an_internal_key(
    client: Client, provider: LocalProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    for package in parallel.INTEGRATIONS:
        pytest.importorskip(package)
    monkeypatch.setattr(parallel, "refund", refund)
    provider.model = lambda _: ("", [("refund", {"amount": 5})])
    sample.add_agents(client)
    sample.add_plan_and_memory(client)
    add_dead_message(client, {"order": 7})
    ids = []
    with InProcessWorker(client, agent):
        for integration in parallel.INTEGRATIONS:
            for undoes in (False, True):
                args = {"integration": integration, "url": provider.url, "undoes": undoes}
                ids.append(client.tasks.enqueue("help_desk", args).id)
        with client.plans.open("desk", me="ada") as plan:
            plan.add("help", task="help_desk", args=args)
        with suppress(TaskFailed):
            client.plans.run("desk").result(timeout=60)
        waiting = client.tasks.enqueue("ship").id
        wait_until(lambda: client.tasks.get(waiting).state == "scheduled")
        wait_until(lambda: all(client.tasks.get(one).state == "failed" for one in ids))
        # The history is all that remains of this one.
        client.engine.execute(
            shard_of(ids[0]), "DEL", keys.task(keys.root(client.namespace, 0), ids[0])
        )

        pages = dict(crawl(client, "/", f"/tasks/show?id={ids[0]}"))

    assert {f"/tasks/show?id={one}" for one in (*ids, waiting)} <= pages.keys()
    assert "tool refund/look-up" in pages[f"/tasks/show?id={ids[-1]}"]
    assert not {at: leaks for at, text in pages.items() if (leaks := INTERNAL.findall(text))}


def test_a_model_call_that_waits_for_a_limit_is_named_by_its_model(
    client: Client, provider: LocalProvider
) -> None:
    openai = pytest.importorskip("openai")
    asker = Agent("asker")

    @asker.task
    async def ask() -> None:
        async with openai.AsyncOpenAI(base_url=provider.url, api_key="none") as sdk:
            with durable_models(limits=["never-set"]):
                await sdk.chat.completions.create(
                    model="gpt-5", messages=[{"role": "user", "content": "Hello"}]
                )

    with InProcessWorker(client, asker):
        task_id = ask.enqueue(client).id
        why = wait_until(lambda: "waits for limit" in (text := client.tasks.why(task_id)) and text)

    assert "Step 'model gpt-5' waits for limit 'never-set'" in why

"""Takes the pictures of the dashboard for the documentation, in Chromium and with sample data."""

from __future__ import annotations

import argparse
import os
import tempfile
from pathlib import Path
from typing import Final, Literal

from playwright.sync_api import ViewportSize, sync_playwright

import coordq
from benchmarks.provider import LocalProvider
from coordq.testing import InProcessWorker
from dashboard import sample, support
from dashboard.chromium import find_chromium

IMAGES: Final = Path(__file__).parents[2] / "docs" / "images"
DESKTOP: Final[ViewportSize] = {"width": 1280, "height": 800}
PHONE: Final[ViewportSize] = {"width": 390, "height": 844}
IN_THE_DOCS: Final = (
    "overview",
    "task",
    "dead-letters",
    "approvals",
    "flow",
    "plan",
    "task-statistics",
)
Look = tuple[str, ViewportSize, Literal["light", "dark"]]
LOOKS: Final[tuple[Look, ...]] = (
    ("", DESKTOP, "light"),
    ("-dark", DESKTOP, "dark"),
    ("-phone", PHONE, "light"),
)


def add_agent_run(client: coordq.Client) -> str:
    """Runs an agent for 30 turns, in which one tool fails. Returns the task's ID."""
    with LocalProvider() as provider, InProcessWorker(client, support.agent, queues=["support"]):
        provider.model = support.next_turn
        args = {"url": provider.url, "question": support.QUESTION}
        handle = client.tasks.enqueue("answer_ticket", args, queue="support", budget=100_000)
        handle.result(sample.WAIT_S)
    return handle.id


def add_sample(client: coordq.Client) -> dict[str, str]:
    """Fills the namespace, and returns the addresses of all pages by the name of their picture."""
    ids = sample.add_tasks(client)
    flows = sample.add_flows(client)
    session_id = sample.add_agents(client)
    sample.add_schedules(client)
    sample.add_plan_and_memory(client)
    sample.add_release(client)
    sample.add_minute_counts(client)
    group = client.dead_letters.groups()[0].key
    return {
        "overview": "/",
        "queues": "/queues",
        "tasks": "/tasks",
        "task": f"/tasks/show?id={add_agent_run(client)}",
        "task-with-children": f"/tasks/show?id={ids['write_report']}",
        "stuck-task": f"/tasks/show?id={ids['resize_image']}",
        "failed-task": f"/tasks/show?id={client.dead_letters.list(group=group)[0].id}",
        "statistics": "/statistics",
        "task-statistics": "/statistics/show?name=check_facts",
        "approvals": "/approvals",
        "dead-letters": "/dead-letters",
        "dead-letter-group": f"/dead-letters?group={group}",
        "flows": "/flows",
        "flow": f"/flows/show?id={flows['launch']}",
        "failed-flow": f"/flows/show?id={flows['checkout']}",
        "schedules": "/schedules",
        "workers": "/workers",
        "worker": f"/workers/show?name={client.workers.list()[0].name}",
        "failed-messages": "/dead-letters/messages",
        "agents": "/agents",
        **{view: f"/agents?view={view}" for view in ("topology", "breakers", "topics", "sessions")},
        "session": f"/agents/session?id={session_id}",
        "plans": "/plans",
        "plan": "/plans/show?name=release",
        "plan-with-conflict": "/plans/show?name=spring-launch",
        **{view: f"/plans?view={view}" for view in ("memory", "consensus")},
    }


def take(link: str, pages: dict[str, str], folder: Path, *, everything: bool) -> None:
    """Saves a picture of each page."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=find_chromium())
        for suffix, size, scheme in LOOKS if everything else LOOKS[:1]:
            page = browser.new_page(viewport=size, color_scheme=scheme)
            page.goto(link)
            for name, path in pages.items():
                page.goto(link.partition("/?")[0] + path)
                page.locator("#content .card:visible").first.wait_for()
                if name == "task-with-children":
                    page.locator("#output").wait_for()
                if name == "overview":  # this comes from a check in the background
                    page.get_by_text("Tasks that no worker can run").wait_for(timeout=60_000)
                is_whole = everything or name == "overview"  # whose charts are further down
                page.screenshot(path=folder / f"dashboard-{name}{suffix}.png", full_page=is_whole)
            page.close()


def main() -> int:
    """Takes the pictures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--all", type=Path, metavar="FOLDER", help="every page, also dark and small"
    )
    parser.add_argument("--serve", action="store_true", help="print a link and wait for Enter")
    options = parser.parse_args()
    if not options.serve and find_chromium() is None:
        parser.error("there is no Chromium on PATH. Run ./scripts/install/chromium.")
    os.environ["LOGNAME"] = "ada"  # the user that the pages show
    with (
        tempfile.TemporaryDirectory() as folder,
        coordq.connect(f"embedded://{folder}", namespace="shop") as client,
        sample.shop_fleet(client),
        sample.running(client, "dashboard", "--port", "0") as server,
    ):
        assert server.stdout is not None
        link = server.stdout.readline().strip()
        pages = add_sample(client)
        if options.serve:
            input(f"{link}\nPress Enter to end.\n")
        elif options.all:
            take(link, pages, options.all, everything=True)
        else:
            take(link, {name: pages[name] for name in IN_THE_DOCS}, IMAGES, everything=False)
    return 0

"""Each agent example in the documentation follows the rules that the documentation teaches."""

from __future__ import annotations

import runpy
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from benchmarks.provider import LocalProvider, ToolCall, script
from coordq.testing import rehearse
from tests.pages import DOCS

EXAMPLES = DOCS / "examples/agents"
REFUND = script([("refund", {"order": 7})])
HANDOFF = script([("transfer_to_billing", {})], [("refund", {"order": 7})])
FINAL_ANSWER: ToolCall = "final_answer", {"answer": "done"}
WRITE_FILE: ToolCall = "shell", {"command": "echo text > page"}


class Example(NamedTuple):
    """How to run one example. `task` may be a function of `STARTERS`."""

    file: str
    task: str
    args: dict[str, Any]
    needs: str = ""
    signals: tuple[tuple[str, Any], ...] = ()
    turns: tuple[ToolCall, ...] = ()
    """The model's answers, for a framework that rewrites the prompt."""


STARTERS = {
    "manager": "from support import agent as support",
    "report_plan": """
def make_plan(client):
    with client.plans.open("report", me="lead") as plan:
        plan.add("summary", task="write", args={"topic": "outcome"})

@agent.task
def start(ctx: coordq.SyncContext):
    ctx.step("plan", make_plan, ctx.client)
    return ctx.wait_for(ctx.spawn(outline))
""",
    "rework": """
@agent.task
def start(ctx: coordq.SyncContext):
    ctx.step("plan", make_plan, ctx.client, "notes")
    return ctx.wait_for(ctx.run_plan("notes").values())
""",
}
"""What an example needs besides its own file."""

RUNS = [
    Example("a2a_writer", "translate", {"text": "a"}, signals=(("a2a.input", {"text": "de"}),)),
    Example("haggle", "haggle", {"price": 100}),
    Example("support_desk", "complain", {"order": 17}),
    Example("answers", "answer", {"question": "Where?"}),
    Example(
        "any_support",
        "support",
        {"question": "Hi"},
        "smolagents",
        turns=(("refund", {"order": 7}), FINAL_ANSWER),
    ),
    Example("appointments", "remind", {"start": "2200-03-01T09:30:00+01:00"}),
    Example("articles", "write_article", {"topic": "bees"}, "langchain"),
    Example("cart", "shop", {"message": "A cup"}, "pydantic_ai"),
    Example(
        "chat_graph",
        "reply",
        {"chat": "a", "message": script([("track", {"order": 7})])},
        "langgraph.checkpoint.sqlite",
    ),
    Example("chat_page", "answer", {"question": REFUND}, "ag_ui"),
    Example("chat_turns", "answer", {"chat_id": 7, "message": "one"}),
    Example("coding", "code", {"prompt": "Fix the tests"}),
    Example("debate_team", "debate", {"thesis": "Buy"}, "openai"),
    Example("editor", "write_post", {"topic": "bees"}),
    Example("fallback", "checkout", {"cents": 500}),
    Example(
        "file_agents",
        "with_argument",
        {"request": "Hi"},
        "smolagents",
        turns=(WRITE_FILE, FINAL_ANSWER),
    ),
    Example(
        "file_agents",
        "with_working_directory",
        {"request": "Hi"},
        "smolagents",
        turns=(WRITE_FILE, FINAL_ANSWER),
    ),
    Example("first_of", "await_payment", {"order": 17}),
    Example("helpdesk", "help_customer", {"message": HANDOFF}, "agents"),
    Example("invoices", "read_total", {"invoice": 17}),
    Example("langchain_support", "help_customer", {"message": REFUND}, "langchain_openai"),
    Example("long_chat", "chat", {"chat_id": 7}, signals=(("message", "a"),) * 3),
    Example("manager", "manage", {"goal": "help"}, "pydantic_ai"),
    Example("panel", "ask", {"model": "large", "question": "Where?"}),
    Example("refunds", "refund", {"order": 17}),
    Example("release_team", "release", {"name": "login"}, "nacl"),
    Example("report_plan", "start", {}, "loro"),
    Example("researcher", "research", {"questions": ["a", "b"]}),
    Example("rework", "start", {}, "loro"),
    Example("shop_patched", "refund", {"order": 17}),
    Example("shop_v1", "refund", {"order": 17}),
    Example("shop_v2", "refund", {"order": 17}),
    Example("signatures", "await_signature", {"contract": 17}, signals=(("signed.17", "Ann"),)),
    Example("summaries", "summarize", {"texts": ["a", "b"]}),
    Example("support", "help_customer", {"message": "Hi"}, "pydantic_ai"),
    Example("tickets", "durable", {"question": "Where?"}),
    Example("tool_loop", "chat", {"question": "How is the weather?"}),
    Example("trips", "book_trip", {"city": "Rome"}),
    Example("website", "make_site", {"title": "Hello"}),
]
UNFINISHED = {
    "invoices": "JSONDecodeError",  # It shows how to rewind a wrong answer.
    "long_chat": "Nobody sent the signal",  # A chat has no end.
    "release_team": "COORDQ_JUDGES_FILE",  # The verdict at its end needs the keys of a fleet.
}
"""The examples that do not succeed, with a part of the reason."""


def test_each_example_with_a_task_is_listed() -> None:
    """A new example is rehearsed too."""
    with_task = {
        path.stem
        for path in EXAMPLES.glob("*.py")
        if ".task" in path.read_text() and "coordq.Agent(" in path.read_text()
    }

    assert {example.file for example in RUNS} == with_task - {"review_session", "warehouse"}


@pytest.mark.long
@pytest.mark.parametrize("example", RUNS, ids=lambda example: f"{example.file}.{example.task}")
def test_an_example_has_no_fault(
    example: Example, provider: LocalProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All approvals are granted."""
    pytest.importorskip(example.needs or "coordq")
    shutil.copytree(EXAMPLES, ".", dirs_exist_ok=True)
    file = Path(f"{example.file}.py")
    file.write_text(file.read_text() + STARTERS.get(example.file, ""))
    monkeypatch.setenv("CODING_AGENT", f"{sys.executable} {EXAMPLES / 'stand_in_coder.py'}")
    with closing(sqlite3.connect("chats.db")) as database:
        database.execute("CREATE TABLE turns (key TEXT UNIQUE, chat INTEGER, turn TEXT)")
    if turns := list(example.turns):
        provider.model = lambda _: ("", [turns.pop(0)])

    report = rehearse(
        file, example.task, example.args, approve=lambda _: True, signals=example.signals
    )

    assert report.faults == [], report
    assert report.ok or UNFINISHED.get(example.file, "no reason") in report.unfinished, report


@pytest.mark.integration
def test_the_test_in_the_guide() -> None:
    """It passes as it is written."""
    runpy.run_path(str(EXAMPLES / "test_tickets.py"))["test_the_task_survives_a_crash"]()

"""Tools that record their calls, and tasks that run any function of a test."""

from __future__ import annotations

import inspect
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import coordq
from benchmarks.provider import LocalProvider, ToolCall, script
from coordq import Client
from coordq.integrations.any_agent import durable_tool
from tests.waiting import wait_until

agent = coordq.Agent("any")
effects: list[str] = []
_functions: dict[str, Callable[[], Any]] = {}


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
def blocking(function: str) -> Any:
    return _functions[function]()


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
async def awaiting(function: str) -> Any:
    return await _functions[function]()


@agent.task
def other() -> str:
    return "done"


def look_up(n: int) -> str:
    effects.append(f"look_up {n}")
    return f"found {n}"


def news(n: int) -> str:
    return secrets.token_hex(4)


@durable_tool
def mail(n: int) -> str:
    effects.append(f"mail {n}")
    return f"sent {n}"


@durable_tool(approval=True)
def refund(n: int) -> str:
    effects.append(f"refund {n}")
    return f"refunded {n}"


@durable_tool(approval=True)
async def pay(n: int) -> str:
    effects.append(f"pay {n}")
    return f"paid {n}"


def calls(*turns: str) -> str:
    """Returns a prompt for turns such as `"mail 1"` and `"mail 2, refund 3"`."""

    def parse(call: str) -> ToolCall:
        name, number = call.split()
        return name, {"n": int(number)}

    return script(*[[parse(call) for call in turn.split(",")] for turn in turns])


def replay() -> Any:
    """Ends the first run that gets here, so that the task is replayed. Await it if it is async."""
    return coordq.current_context().sleep(0.001, key="replay")


@dataclass
class Tasks:
    """Starts functions as tasks, and tells what they have done."""

    client: Client
    provider: LocalProvider

    @property
    def url(self) -> str:
        return self.provider.url

    def start(self, function: Callable[[], Any], **options: Any) -> Any:
        name = secrets.token_hex(4)
        _functions[name] = function
        task = "awaiting" if inspect.iscoroutinefunction(function) else "blocking"
        return self.client.tasks.enqueue(task, {"function": name}, **options)

    def next_approval(self, handle: Any) -> Any:
        return wait_until(lambda: self.client.tasks.approvals(handle.id), what="a request")[0]

    def approve(self, handle: Any, **options: Any) -> Any:
        request = self.next_approval(handle)
        self.client.tasks.approve(handle.id, request=request.id, **options)
        return request.proposal

    def held_message(self, handle: Any) -> str:
        wait_until(lambda: handle.describe().held, within=200, what="the task to be held")
        return str(handle.describe().error["message"])

    def log(self, handle: Any) -> str:
        return "\n".join(self.client.tasks.logs(handle.id))

    def stored(self, handle: Any) -> str:
        journal = self.client.tasks.journal(handle.id, show_secrets=True)
        return f"{journal.to_json()} {handle.describe().error} {self.log(handle)}"

    def spent(self, handle: Any) -> float:
        return sum(step.cost for step in self.client.tasks.steps(handle.id))

    def served(self) -> int:
        return sum(call.tokens for call in self.provider.calls)


def shown_text(handle: Any) -> str:
    """Returns what a reader shows who applies the drops."""
    kept: list[Any] = []
    for item in handle.stream(timeout=60):
        if item.kind == "chunk":
            kept.append(item)
        elif item.kind == "drop":
            kept = [one for one in kept if one.step != item.step or one.index < item.index]
    return "".join(one.chunk for one in kept)

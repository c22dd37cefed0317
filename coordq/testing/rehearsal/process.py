"""The process in which a rehearsal runs the application, first as a worker and then for replays.

The application has a process of its own, because the hooks of the checks cannot be removed.
README.md lists the events that this process exchanges with `driver.py`.
"""

from __future__ import annotations

import asyncio
import queue
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

from coordq.base import settings
from coordq.connection import connect
from coordq.errors import CoordqError
from coordq.testing.in_process_worker import InProcessWorker
from coordq.testing.rehearsal.channel import Channel
from coordq.testing.rehearsal.effects import advice_for
from coordq.testing.rehearsal.model import Finding
from coordq.testing.rehearsal.replay import ReplayCheck
from coordq.testing.rehearsal.run import WatchedRun
from coordq.testing.rehearsal.watcher import Watcher
from coordq.work.handlers import default_client
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.catalog_entry import module_of
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import CallNext, Hooks, Middleware
from coordq.work.handlers.run_control import stop_reason
from coordq.work.replay.effects.call_stack import Place, add_own_package, definition_of, shown_path
from coordq.work.worker.child.containment.process_exit import exit_now
from coordq.work.worker.child.startup.loader import load


class _Gate(Middleware):
    """Lets the driver decide whether a task may run again, and tells it what a task waits for."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._started: set[str] = set()
        self.is_waiting = False
        self.permissions: queue.SimpleQueue[object] = queue.SimpleQueue()

    async def wrap_run(self, ctx: Context, call_next: CallNext) -> Any:
        if ctx.task_id in self._started:
            self.is_waiting = True
            self._channel.send("again")
            # Block the loop, so that no other task starts. A refusal ends the process.
            self.permissions.get()
            self.is_waiting = False
        self._started.add(ctx.task_id)
        try:
            return await call_next()
        finally:
            wait = stop_reason(ctx)
            calls = wait.open_waits or [wait] if wait else []
            waits = [[one.kind, one.name] for call in calls for one in call.alternatives or [call]]
            self._channel.send("waits", ctx.task_id, waits)


def main(mode: str, target: str, descriptor: str) -> NoReturn:
    """Runs the worker ("serve") or the replays ("replay"), and exits."""
    channel = Channel(int(descriptor))

    def send(task_id: str, finding: Finding) -> None:
        channel.send("finding", task_id, finding.to_json())

    try:
        if mode == "serve":
            _serve(channel, target, send)
        else:
            _replay(channel, target, send)
    except CoordqError as error:
        channel.send("error", error.message, error.code)
    exit_now(0)  # The application may have threads that never end.


def _stop(channel: Channel, reason: str) -> NoReturn:
    channel.send("stopped", reason)
    exit_now(0)  # An exception would not do, because the application might catch it.


def _serve(channel: Channel, target: str, send: Callable[[str, Finding], None]) -> None:
    watcher = Watcher(send, partial(_stop, channel))
    gate = _Gate(channel)
    agents = _load(target, gate, watcher)
    watcher.state.start()
    handlers = [handler for agent in agents for handler in agent.handlers.values()]
    places = {handler.name: definition_of(handler.original) for handler in handlers}
    # Run one task at a time, because a task that has no process of its own here may call os.chdir.
    with connect() as client, InProcessWorker(client, *agents, concurrency=1, drain_timeout=0):
        channel.send("ready", {name: (shown_path(at.path), at.line) for name, at in places.items()})
        while channel.receive() == ["continue"]:
            gate.permissions.put(None)
        if gate.is_waiting:
            exit_now(0)


def _replay(channel: Channel, target: str, send: Callable[[str, Finding], None]) -> None:
    stop = partial(_stop, channel)

    def prevent_effect(run: WatchedRun, place: Place, action: str) -> NoReturn:
        # After the replay has reached its end, the effect is in a `finally` block.
        if not run.dry_replay.is_complete:
            problem = "A replay reached this call, and was stopped there"
            run.report("replay", place, f"{action} outside a step. {problem}. {advice_for(action)}")
        stop(f"It stopped before the effect at {place}.")

    watcher = Watcher(send, stop, prevent_effect)
    check = ReplayCheck(send, watcher.files)
    agents = _load(target, check, watcher)
    _, *tasks = channel.receive()
    with connect() as client:
        asyncio.new_event_loop().run_until_complete(check.check(client, agents, *tasks))
    channel.send("done")


def _load(target: str, outermost: Middleware, watcher: Watcher) -> list[Agent]:
    """Imports the application, and keeps it away from its own Redis and other servers."""
    watcher.install()
    private = {name: settings.get(name) for name in ("URL", "NAMESPACE", *settings.OTHER_SERVERS)}
    settings.pinned.update(private)  # The import may read a .env file, and then connect.
    default_client.ignores_configure = True
    agents = load([target])
    for name, value in private.items():  # Subprocesses get the settings from the environment.
        settings.export(name, value or "")
    default_client.worker_options.update(url=private["URL"], namespace=private["NAMESPACE"])
    for agent in agents:
        hooks = Hooks([outermost, watcher, *agent.middleware])
        for handler in agent.handlers.values():
            handler.hooks = hooks
            handler.isolation = "none"  # The checks would not see into another process.
            add_own_package(module_of(handler))
    return agents


if __name__ == "__main__":
    main(*sys.argv[1:])

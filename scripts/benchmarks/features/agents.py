"""Rows of agents, each beside the same agent without coordq.

An operation is a turn: an answer of 60 tokens, and a tool that returns 4 kB.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from functools import cache, partial
from typing import Final

from benchmarks.features.service import Service
from benchmarks.features.testbed import Testbed, unique
from benchmarks.features.timing import Case, Side
from benchmarks.processes import wait_until
from benchmarks.provider import Json, LocalProvider, PaidCall, Turn
from coordq import TaskHandle

KINDS: Final = ("durable_models", "durable_models_def", "pydantic_ai", "openai_agents", "langchain")
TOKEN_S: Final = 0.008


def agents(bed: Testbed) -> Iterator[Case]:
    """Short, streamed and long conversations, and the replay of a long one."""
    answer = bed.words(bed.size(60))

    def take_turn(request: Json) -> Turn:
        messages = request["messages"]
        turns = next(int(one["content"]) for one in messages if one["role"] == "user")
        turn = 1 + sum(one["role"] == "tool" for one in messages)
        return answer, [("look_up", {"page": turn})] if turn < turns else []

    def pace(call: PaidCall) -> None:
        time.sleep(TOKEN_S if call.request.get("stream") else 0)

    provider = bed.enter_context(LocalProvider())
    provider.model, provider.during_answer = take_turn, pace
    env = {"OPENAI_BASE_URL": provider.url, "PAGE": bed.text(4000)}
    worker = bed.worker("conversations", "--max-cached-runs=0", until="converse", **env)
    command = [sys.executable, "-m", "benchmarks.features.apps.conversations"]
    bare = bed.service(lambda: command, lambda _: True, env=env)
    for kind in KINDS:
        yield from _conversations(bed, kind, worker, bare)


def _conversations(bed: Testbed, kind: str, worker: Service, bare: Service) -> Iterator[Case]:
    tasks = bed.client.tasks
    task = "converse_def" if kind.endswith("_def") else "converse"
    long = bed.size(60)
    waiting: list[tuple[TaskHandle[None], str]] = []

    def run(turns: int, runs: int, *, stream: bool) -> None:
        args = {"kind": kind, "turns": turns, "stream": stream}
        for handle in tasks.enqueue_many([(task, args)] * runs):
            handle.result()

    @cache
    def warm_up(*, stream: bool) -> None:
        """The first conversation imports the framework."""
        worker.start()
        run(2, 1, stream=stream)
        bare.ask("run_at_once", kind, 2, stream, 1)

    def sides(turns: int, runs: int, *, stream: bool = False) -> tuple[Side, Side]:
        prepare = partial(warm_up, stream=stream)
        durable = partial(run, turns, runs, stream=stream)
        plain = partial(bare.ask, "run_at_once", kind, turns, stream, runs)
        return (
            bed.ours(durable, worker, prepare=prepare, counts_caller=False),
            Side("the agent without coordq", plain, None, [bare], prepare, counts_caller=False),
        )

    def run_until_suspended() -> None:
        warm_up(stream=False)
        signal = unique()
        args = {"kind": kind, "turns": long, "stream": False, "signal": signal}
        handle = tasks.enqueue(task, args)
        wait_until(lambda: handle.describe().state in {"suspended", "failed"}, "the run waits")
        waiting.append((handle, signal))

    def resume() -> None:
        handle, signal = waiting.pop()
        tasks.signal(signal, "continue", ttl=60)
        handle.result()

    name = f"agent.{kind}"
    short_target = 7 if kind.startswith("durable_models") else 4.5
    yield Case(f"{name}.plain/3-turns", short_target, *sides(3, 8), units=24)
    yield Case(f"{name}.streamed/3-turns", 4.5, *sides(3, 4, stream=True), units=12, is_long=True)
    yield Case(f"{name}.plain/60-turns", 4.5, *sides(long, 1), units=long, is_long=True)
    replay = bed.ours(resume, worker, prepare=run_until_suspended, counts_caller=False)
    yield Case(f"{name}.replay/60-turns", 2.5, replay, sides(long, 1)[1], units=long, is_long=True)

"""Real judge processes for benchmarks and tests, each with its key and its own Redis user."""

from __future__ import annotations

import asyncio
import os
import secrets
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Self
from unittest.mock import patch

import coordq
from benchmarks.processes import BenchmarkProcess, ProcessGroup, wait_until
from coordq import Quorum
from coordq.base import clock
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.coordination.verdicts.judges.acl import judge_acl
from coordq.coordination.verdicts.judges.files import create_key, write_judge_list
from coordq.coordination.verdicts.model import VerdictRequest
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.encoding import canonical_json
from coordq.coordination.verdicts.protocol.judge_list import JudgeInfo, new_judge_list
from coordq.coordination.verdicts.protocol.messages import decision_id_of
from coordq.coordination.verdicts.protocol.vote_tally import VoteTally
from coordq.coordination.verdicts.streams import OPEN, WORKERS, JudgeStreams
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine

AGENTS = """
import os
from coordq import Agent

ME = os.environ.get("JUDGE", "worker")
agent = Agent("checker")

@agent.task
async def shout(text: str, liars: list[str] = []) -> str:
    return "a lie" if ME in liars else text.upper()

@agent.judge("shout")
async def is_right(text: str, answer: str, liars: list[str] = []) -> bool:
    return answer == ("a lie" if ME in liars else text.upper())
"""
_PASSWORD = secrets.token_hex()


class JudgeGroup:
    """Judges j0, j1, ... with a list for one fault, a client, and a worker. A context manager.

    While it is open, COORDQ_JUDGES_FILE of this process names its list.
    words: more arguments for the worker and the judges.
    """

    worker: BenchmarkProcess

    def __init__(
        self, url: str, size: int = 4, *, agents: str = AGENTS, words: Sequence[str] = ()
    ) -> None:
        self.url = url
        self.names = [f"j{number}" for number in range(size)]
        self.judges: dict[str, BenchmarkProcess] = {}
        self._agents = agents
        self._words = words

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._processes = stack.enter_context(ProcessGroup())
            self.folder = self._processes.folder
            self._processes.write("agents.py", self._agents)
            self.list_file = self.folder / "judges.json"
            stack.enter_context(patch.dict(os.environ, COORDQ_JUDGES_FILE=str(self.list_file)))
            self.client = stack.enter_context(coordq.connect(self.url))
            self.root = keys.root(self.client.namespace, 0)
            self.operator = create_key(self.folder / "operator.key")
            self.keys = {name: create_key(self.folder / f"{name}.key") for name in self.names}
            judges = [
                JudgeInfo(name, key.public_key, f"owner of {name}", f"role {name}", "model-1")
                for name, key in self.keys.items()
            ]
            judge_list = new_judge_list(
                self.operator, namespace=self.client.namespace, judges=judges
            )
            write_judge_list(self.list_file, judge_list)
            self.create_users()
            self.start_worker()
            self.start(*self.names)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def create_users(self) -> None:
        """Gives each judge the user that `coordq acl judge` prints."""
        for name in self.names:
            self.client.engine.execute(0, *self.acl(name))

    def acl(self, name: str) -> list[str]:
        """Returns the command that makes the Redis user of a judge."""
        where = {"namespace": self.client.namespace, "group": "default"}
        return judge_acl(name, **where, password=_PASSWORD, database=0)

    def start_worker(self) -> None:
        """Starts an ordinary worker, which has the judges' tasks too."""
        self._processes.env = {}
        self.worker = self._processes.worker(
            "worker", self.url, "agents.py", "--processes", "1", *self._words
        )

    def start(self, *names: str) -> None:
        """Starts judges, and waits until they are ready."""
        for name in names:
            url = self.url.replace("://", f"://{self.acl(name)[2]}:{_PASSWORD}@")
            self._processes.env = {"JUDGE": name, "COORDQ_URL": url}
            (self.folder / f"{name}.log").unlink(missing_ok=True)
            files = (str(self.folder / "agents.py"), "--key", str(self.folder / f"{name}.key"))
            command = [sys.executable, "-m", "coordq", "judges", "run", *files, *self._words]
            self.judges[name] = self._processes.start(name, command)
        wait_until(lambda: all(map(self._is_ready, names)), "the judges start", within_s=300)

    def _is_ready(self, name: str) -> bool:
        judge = self.judges[name]
        if not judge.alive:
            raise RuntimeError(f"judge {name} has ended: {judge.log_tail()}")
        return f"judge {name} is " in judge.log.read_text()

    def stream(self, name: str) -> str:
        """Returns the key of a judge's stream."""
        return verdict_keys.judge_stream(self.root, "default", name)

    def messages(self, name: str) -> list[bytes]:
        """Returns what a judge has sent in the last 30 seconds of its activity."""
        entries = self.client.engine.execute(0, "XRANGE", self.stream(name), "-", "+")
        return [message for _, fields in entries for message in fields[1::2]]

    def decision(self, task: str, args: Any, quorum: Quorum, order: Sequence[str] = ()) -> Decision:
        """Returns a decision with a chosen order of primaries, for `ask`."""
        return VerdictRequest(task, canonical_json(args), quorum).decision(
            coordq.new_id(),
            self.client.judges.list(),
            order or self.names,
            clock.now_ms() + 300_000,
        )

    def ask(self, decision: Decision, *, until_all_voted: bool = False) -> VoteTally:
        """Asks the judges directly, as a worker would, and returns their votes."""

        async def collect() -> None:
            async with await open_async_engine(self.url) as engine, asyncio.timeout(120):
                streams = JudgeStreams(engine, "default")
                repeat_at = 0.0
                streams.follow(decision.judges)
                while not (tally.all_voted if until_all_voted else tally.outcome):
                    if clock.monotonic() > repeat_at:
                        repeat_at = clock.monotonic() + 1
                        await streams.append(WORKERS, [(OPEN, decision.encode())])
                    for sender, _, message in await streams.read():
                        if decision_id_of(message) == decision.id:
                            tally.receive(message, sender)

        tally = VoteTally(decision)
        asyncio.run(collect())
        return tally

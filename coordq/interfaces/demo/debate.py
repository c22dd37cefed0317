"""Runs the debate demo: five agents in a session, one of which is killed and replaced."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import coordq
from coordq import clock
from coordq.client.async_api._sync.sessions import Session
from coordq.errors import CoordqError, InvalidOption, WaitTimeout
from coordq.interfaces.demo import debaters
from coordq.interfaces.demo.debaters import NAMES, STAND_IN, arguments
from coordq.interfaces.demo.fleet import POLL_S, end
from coordq.interfaces.demo.screen import Screen
from coordq.interfaces.views.table import print_json, print_text
from coordq.work.flow.synthesis import AgentAnswer, Synthesis, synthesize

QUESTION: Final = "How should threads and coroutines wait for each other?"
MODERATOR: Final = "moderator"
VICTIM: Final = "archivist"
START_S: Final = 60.0
TURN_S: Final = 120.0
"""Time limit for a turn, including the replacement of a killed agent."""
HEARTBEAT_S: Final = 0.5


def run_debate(
    question: str = QUESTION,
    *,
    corpus: Path | None = None,
    rounds: int = 3,
    kill: bool = True,
    json: bool = False,
    url: str | None = None,
) -> int:
    """Let five agents debate a question, and print the result.

    corpus: a text, a Python file or a folder, by default Python's standard library. kill: whether
    the process of one agent is killed in the second round. Returns the exit code: 0 if each turn
    was spoken once and in order, else 1.
    """
    path = (corpus or Path(sysconfig.get_path("stdlib"))).resolve()
    if not path.exists():
        raise InvalidOption(f"There is no file or folder {str(path)!r}.", option="corpus")
    screen = Screen(quiet=json)
    try:
        with ExitStack() as stack:
            debate = _Debate(stack, screen, url)
            report = debate.run(question, path, rounds, kill=kill)
    except KeyboardInterrupt:
        screen.say("interrupted; all processes of the demo have ended")
        return 130
    (print_json if json else _print_report)(report)
    return 0 if report["ok"] else 1


class _Debate:
    """The processes and the connection of one debate; `stack` closes them."""

    def __init__(self, stack: ExitStack, screen: Screen, url: str | None) -> None:
        self.screen = screen
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coordq-demo-")))
        self._url = url or f"embedded://{self._folder / 'redis'}"
        self._namespace = f"debate-{os.getpid()}"
        self.client = stack.enter_context(coordq.connect(self._url, namespace=self._namespace))

    def run(self, question: str, corpus: Path, rounds: int, *, kill: bool) -> dict[str, Any]:
        """Start the processes, moderate the debate, and return the report."""
        file = str(Path(debaters.__file__).resolve())
        others = [name for name in NAMES if name != VICTIM]
        self.screen.say("starting a supervisor and three workers")
        self._start("supervisor")
        heartbeat = ("--heartbeat-interval", f"{HEARTBEAT_S}s")
        self._start("worker", *(f"{file}:{name}" for name in others), *heartbeat)
        victim = self._start("worker", f"{file}:{VICTIM}", *heartbeat)
        self._start("worker", f"{file}:{STAND_IN}", *heartbeat)
        self._wait_for_agents([*NAMES, STAND_IN])
        about = {"question": question, "corpus": str(corpus), "pause": 0.3}
        session = self.client.sessions.open(
            about, participants=NAMES, agent=MODERATOR, order="round-robin", idle_timeout=3600
        )
        start = clock.monotonic()
        self.screen.say("", question, "")
        for number in range(1, rounds + 1):
            session.say(f"round {number}")
            if kill and number == min(2, rounds):
                self._kill(victim)
            self._wait_for_round(session, number)
        votes = self._votes(session)
        session.close("the debate is over")
        return self._report(session, rounds, votes, clock.monotonic() - start)

    def _start(self, *words: str) -> subprocess.Popen[bytes]:
        """Start a process of coordq, which ends with the demo."""
        command = [sys.executable, "-m", "coordq", *words]
        command += ["--url", self._url, "--namespace", self._namespace]
        log = (self._folder / f"{words[0]}-{len(words)}.log").open("ab")
        with log:
            process = subprocess.Popen(
                command,
                cwd=Path(coordq.__path__[0]).resolve().parent,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # so that Ctrl-C only reaches the demo, which ends them
            )
        self._stack.callback(end, process)
        return process

    def _wait_for_agents(self, names: Sequence[str]) -> None:
        """Wait until all agents read their mailboxes."""
        deadline = clock.monotonic() + START_S
        wanted = {f"@{name}" for name in names}
        while not wanted <= {view.name for view in self.client.bus.groups()}:
            if clock.monotonic() > deadline:
                raise CoordqError("The agents did not start. Check whether `coordq worker` starts.")
            time.sleep(POLL_S)

    def _wait_for_round(self, session: Session, number: int) -> None:
        """Print the turns of a round, until it is the moderator's turn again."""
        shown = 1 + (number - 1) * (len(NAMES) + 1)
        deadline = clock.monotonic() + TURN_S
        view = session.get()
        while view.next_speaker != MODERATOR or view.last_turn < number * (len(NAMES) + 1):
            if clock.monotonic() > deadline:
                raise WaitTimeout(f"{view.next_speaker!r} did not speak within {TURN_S:g} s.")
            for turn in session.transcript(after=shown):
                shown, deadline = turn.number, clock.monotonic() + TURN_S
                self._print_turn(turn)
            time.sleep(POLL_S)
            view = session.get()
        for turn in session.transcript(after=shown):
            self._print_turn(turn)

    def _print_turn(self, turn: Any) -> None:
        body = turn.body
        if not isinstance(body, dict) or "stance" not in body:
            return
        stand_in = turn.message.causation_id.removeprefix("stand-in:")
        speaker = f"{turn.speaker} (by {stand_in})" if stand_in else turn.speaker
        self.screen.say(f"{turn.number:>3}  {speaker}: {body['stance']} {body['position']}")
        self.screen.say(f"     {body['claim'][:160]}  [{body['source']}]")

    def _kill(self, victim: subprocess.Popen[bytes]) -> None:
        with suppress(ProcessLookupError):
            os.killpg(victim.pid, signal.SIGKILL)
        self.screen.say(f"     ... killed the worker of the {VICTIM}")

    def _votes(self, session: Session) -> Synthesis:
        """Ask each debater for its position."""
        answers = []
        for name in NAMES:
            vote = session.ask(name, "Which position do you choose?", timeout=TURN_S)
            answers.append(AgentAnswer(name, vote["position"], tuple(vote["evidence"])))
        return synthesize(answers)

    def _report(
        self, session: Session, rounds: int, votes: Synthesis, seconds: float
    ) -> dict[str, Any]:
        turns = session.transcript()
        speakers = [one["by"] for one in arguments(turns)]
        by_stand_in = [
            turn.number for turn in turns if turn.message.causation_id.startswith("stand-in:")
        ]
        return {
            "ok": speakers == list(NAMES) * rounds and _in_order([turn.number for turn in turns]),
            "session": session.id,
            "about": session.get().about,
            "turns": len(turns),
            "by_stand_in": by_stand_in,
            "votes": votes.to_json(),
            "seconds": round(seconds, 2),
        }


def _in_order(numbers: Sequence[int]) -> bool:
    return list(numbers) == list(range(1, len(numbers) + 1))


def _print_report(report: dict[str, Any]) -> None:
    print_text("")
    for opinion in report["votes"]["opinions"]:
        print_text(
            f"{len(opinion['agents'])} of {len(NAMES)} choose {opinion['value']}: "
            f"{', '.join(opinion['agents'])}"
        )
        for answer in opinion["answers"][:1]:
            for piece in answer["evidence"]:
                print_text(f"    {piece}")
    order = "each once and in order" if report["ok"] else "NOT each once and in order"
    print_text(
        "",
        f"{report['turns']} turns in {report['seconds']:g} s, {order}; turns by the stand-in: "
        f"{', '.join(map(str, report['by_stand_in'])) or 'none'}",
    )

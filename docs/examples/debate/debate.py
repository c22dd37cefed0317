"""Five agents debate a question in a session. One is killed, and a stand-in takes its place.

The exit code is 0 if each turn was spoken once and in order.
"""

from __future__ import annotations

import argparse
import json
import os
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
from coordq import AgentAnswer, Session, Turn, synthesize
from debaters import NAMES, STAND_IN, arguments

POLL_S: Final = 0.1
QUESTION: Final = "How should threads and coroutines wait for each other?"
MODERATOR: Final = "moderator"
VICTIM: Final = "archivist"
START_S: Final = 60.0
TURN_S: Final = 120.0
"""Time limit for a turn, including the replacement of a killed agent."""
HEARTBEAT_S: Final = 0.5


def main() -> int:
    """Run the debate that the command line describes, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("question", nargs="?", default=QUESTION)
    parser.add_argument(
        "--texts",
        type=Path,
        default=sysconfig.get_path("stdlib"),
        help="a file or folder to quote from (default: Python's standard library)",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--no-kill", action="store_true", help="let all agents live")
    parser.add_argument("--url", help="the address of Redis (default: a private one)")
    parser.add_argument("--report", type=Path, help="also write the result to this JSON file")
    options = parser.parse_args()
    if not options.texts.exists():
        parser.error(f"There is no file or folder {options.texts}.")
    with ExitStack() as stack:
        report = _Debate(stack, options.url).run(
            options.question, options.texts.resolve(), options.rounds, kill=not options.no_kill
        )
    _print_report(report)
    if options.report:
        options.report.write_text(json.dumps(report))
    return 0 if report["ok"] else 1


class _Debate:
    """The processes and the connection of one debate; `stack` closes them."""

    def __init__(self, stack: ExitStack, url: str | None) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="debate-")))
        self._url = url or f"embedded://{self._folder / 'redis'}"
        self._namespace = f"debate-{os.getpid()}"
        self.client = stack.enter_context(coordq.connect(self._url, namespace=self._namespace))

    def run(self, question: str, corpus: Path, rounds: int, *, kill: bool) -> dict[str, Any]:
        """Start the processes, moderate the debate, and return the report."""
        file = "debaters.py"
        others = [name for name in NAMES if name != VICTIM]
        print("starting a supervisor and three workers")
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
        start = time.monotonic()
        print(f"\n{question}\n")
        for number in range(1, rounds + 1):
            session.say(f"round {number}")
            if kill and number == min(2, rounds):
                self._kill(victim)
            self._wait_for_round(session, number)
        votes = self._votes(session)
        session.close("the debate is over")
        return self._report(session, rounds, votes, time.monotonic() - start)

    def _start(self, *words: str) -> subprocess.Popen[bytes]:
        """Start a process of coordq, which ends with this program."""
        command = [sys.executable, "-m", "coordq", *words]
        command += ["--url", self._url, "--namespace", self._namespace]
        log = (self._folder / f"{words[0]}-{len(words)}.log").open("ab")
        with log:
            process = subprocess.Popen(
                command,
                cwd=Path(__file__).parent,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # so that Ctrl-C only reaches this program, which ends them
            )
        self._stack.callback(_end, process)
        return process

    def _wait_for_agents(self, names: Sequence[str]) -> None:
        """Wait until all agents read their mailboxes."""
        deadline = time.monotonic() + START_S
        wanted = {f"@{name}" for name in names}
        while not wanted <= {view.name for view in self.client.bus.groups()}:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    "The agents did not start. Check whether `coordq worker` starts."
                )
            time.sleep(POLL_S)

    def _wait_for_round(self, session: Session, number: int) -> None:
        """Print the turns of a round, until it is the moderator's turn again."""
        shown = 1 + (number - 1) * (len(NAMES) + 1)
        deadline = time.monotonic() + TURN_S
        view = session.get()
        while view.next_speaker != MODERATOR or view.last_turn < number * (len(NAMES) + 1):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{view.next_speaker!r} did not speak within {TURN_S:g} s.")
            for turn in session.transcript(after=shown):
                shown, deadline = turn.number, time.monotonic() + TURN_S
                self._print_turn(turn)
            time.sleep(POLL_S)
            view = session.get()
        for turn in session.transcript(after=shown):
            self._print_turn(turn)

    def _print_turn(self, turn: Turn) -> None:
        body = turn.body
        if not isinstance(body, dict) or "stance" not in body:
            return
        stand_in = turn.message.causation_id.removeprefix("stand-in:")
        speaker = f"{turn.speaker} (by {stand_in})" if stand_in else turn.speaker
        print(f"{turn.number:>3}  {speaker}: {body['stance']} {body['position']}")
        print(f"     {body['claim'][:160]}  [{body['source']}]")

    def _kill(self, victim: subprocess.Popen[bytes]) -> None:
        victim.kill()  # its child processes end with it
        print(f"     ... killed the worker of the {VICTIM}")

    def _votes(self, session: Session) -> dict[str, Any]:
        """Ask each debater for its position."""
        answers = []
        for name in NAMES:
            vote = session.ask(name, "Which position do you choose?", timeout=TURN_S)
            answers.append(AgentAnswer(name, vote["position"], tuple(vote["evidence"])))
        return synthesize(answers).to_json()

    def _report(
        self, session: Session, rounds: int, votes: dict[str, Any], seconds: float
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
            "votes": votes,
            "seconds": round(seconds, 2),
        }


def _end(process: subprocess.Popen[bytes]) -> None:
    """Ask a process to end, and kill it if it does not."""
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(10)
    process.kill()
    process.wait()


def _in_order(numbers: Sequence[int]) -> bool:
    return list(numbers) == list(range(1, len(numbers) + 1))


def _print_report(report: dict[str, Any]) -> None:
    print()
    for opinion in report["votes"]["opinions"]:
        print(
            f"{len(opinion['agents'])} of {len(NAMES)} choose {opinion['value']}: "
            f"{', '.join(opinion['agents'])}"
        )
        for answer in opinion["answers"][:1]:
            for piece in answer["evidence"]:
                print(f"    {piece}")
    order = "each once and in order" if report["ok"] else "NOT each once and in order"
    print(
        f"\n{report['turns']} turns in {report['seconds']:g} s, {order}; turns by the stand-in: "
        f"{', '.join(map(str, report['by_stand_in'])) or 'none'}",
    )


if __name__ == "__main__":
    sys.exit(main())

"""Checks sessions, by the final transcripts and the listeners' journals. No I/O.

A participant receives a turn after it has acknowledged the previous one. So a turn whose run begins
before the previous one was handled was delivered too early. Each turn that is not an answer is
answered by the participant that receives it, before its handler ends. So the answer to a handled
turn is in the transcript, exactly once, however often the handler ran.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from chaos.checks.messages import find_out_of_order, runs_of
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.bus_history import ListenerRun, TranscriptTurn
from chaos.history.history import History
from chaos.history.lost_writes import FailoverLosses
from chaos.workload.listeners import PARTICIPANTS

Runs = dict[tuple[str, str], list[ListenerRun]]


def check_sessions(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the sessions that producers have opened."""
    runs = runs_of(history.bus)
    yield from _lost(history)
    for session_id, turns in history.final_state.bus.transcripts.items():
        numbers = [turn.number for turn in turns]
        if numbers != list(range(1, len(turns) + 1)):
            yield Violation("session", session_id, f"its turns are {numbers}")
        if session_id in history.orders.polls:
            continue  # see `answers`
        yield from _twice(session_id, turns)
        for name in PARTICIPANTS:
            yield from _check_participant(history, runs, session_id, name)
        yield from _answers(history.lost, runs, session_id, turns)


def _lost(history: History) -> Iterator[Violation]:
    """Finds acknowledged turns that are missing in the transcript, or have another number."""
    for message_id, turn in history.bus.turns.items():
        session_id = turn.stream[2:]
        turns = history.final_state.bus.transcripts.get(session_id, ())
        # For a turn, `receivers` holds its number.
        if not any(entry.number == turn.receivers and entry.id == message_id for entry in turns):
            evidence = f"turn {turn.receivers}, {message_id}, was acknowledged, and is missing"
            cause = history.lost.publication(message_id)
            yield Violation("session", session_id, evidence, cause)


def _twice(session_id: str, turns: Sequence[TranscriptTurn]) -> Iterator[Violation]:
    times_said = Counter(
        (turn.speaker, content) for turn in turns if (content := _content(turn)) is not None
    )
    for (speaker, content), times in times_said.items():
        if times > 1:
            yield Violation("session", session_id, f"{speaker} has said {content} {times} times")


def _content(turn: TranscriptTurn) -> str | None:
    """What must be said only once: a turn of the producer, or an answer."""
    body = turn.body if isinstance(turn.body, dict) else {}
    if "re" in body:
        return f"the answer to {body['re']}"
    return f"turn {body['n']} of its producer" if "n" in body else None


def _check_participant(
    history: History, runs: Runs, session_id: str, name: str
) -> Iterator[Violation]:
    """One participant handles each turn, in order, one at a time."""
    group = f"@{name}"
    turns = history.final_state.bus.transcripts[session_id]
    expected = [turn for turn in turns if turn.speaker not in {"", name}]
    for _, evidence, cause in find_out_of_order(
        [runs.get((group, turn.id), []) for turn in expected], history
    ):
        yield Violation("session", session_id, f"{evidence}, to {name}", cause)
    for turn in expected:
        done = any(run.outcome == "done" for run in runs.get((group, turn.id), ()))
        if not done and (group, turn.id) not in history.final_state.bus.dead_letters:
            evidence = f"{name} has not handled turn {turn.number}, {turn.id}"
            yield Violation("session", session_id, evidence)


def _answers(
    lost: FailoverLosses, runs: Runs, session_id: str, turns: Sequence[TranscriptTurn]
) -> Iterator[Violation]:
    answered = {turn.body["re"] for turn in turns if "re" in (turn.body or ())}
    for turn in turns:
        if turn.id in answered or "n" not in (turn.body or ()):
            continue
        for name in PARTICIPANTS:
            done = [run for run in runs.get((f"@{name}", turn.id), ()) if run.outcome == "done"]
            if done:
                evidence = f"{name} has handled turn {turn.number}, and the answer is missing"
                cause = lost.to_key(f"bus:s:n~{session_id}", f'"re":"{turn.id}"')
                yield Violation("session", session_id, evidence, cause)

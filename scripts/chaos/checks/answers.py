"""Checks that an answer belongs to one question, for orders and polls. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.order_history import ReceivedAnswer
from coordq.base.ids import shard_of


def check_answers(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the answers that handlers received, and the votes that they gave."""
    for asker, answers in history.orders.answers.items():
        yield from _check_asker(asker, sorted(answers, key=lambda answer: answer.ms))
    for (session_id, voter), moments in history.orders.votes.items():
        turns = history.final_state.bus.transcripts.get(session_id, ())
        times = sum(turn.speaker == voter and turn.body == {"vote": "yes"} for turn in turns)
        if times != 1:
            evidence = f"{voter} has voted, and the transcript has that {times} times"
            yield Violation("answer", session_id, evidence, (shard_of(session_id), *moments))


def _check_asker(asker: str, answers: Sequence[ReceivedAnswer]) -> Iterator[Violation]:
    """Each question has an answer that was meant for it, the same in every run, and its own."""
    first_answers: dict[str, ReceivedAnswer] = {}
    for answer in answers:
        question, value, ms = answer
        if not isinstance(value, list) or value[:2] != [asker, question.partition("#")[0]]:
            yield Violation("answer", asker, f"{question} was answered with {value}")
        for first in first_answers.values():
            if (first.question == question) != (first.value == value):
                evidence = f"{first.question} got {first.value}, then {question} got {value}"
                yield Violation("answer", asker, evidence, (shard_of(asker), first.ms, ms))
        first_answers.setdefault(question, answer)

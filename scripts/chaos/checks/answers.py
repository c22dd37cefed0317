"""Checks that an answer belongs to one question, for orders and polls. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from chaos.checks.lost_records import Findings, LostRecords, as_stored
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.history.lost_writes import FailoverLosses, LostWrite
from chaos.history.order_history import ReceivedAnswer


def check_answers(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the answers that handlers received, and the votes that they gave."""
    for asker, answers in history.orders.answers.items():
        records = LostRecords()
        rest = records.remove(answers, partial(_lost_answer, history.lost, asker))
        rest = records.remove(rest, partial(_lost_question, history.lost, asker))
        rest = records.remove(rest, partial(_answer_after_lost_call, history, asker))
        yield from records.judge(
            asker, of_all=_check_asker(asker, answers), of_rest=_check_asker(asker, rest)
        )
    for session_id, voter in history.orders.votes:
        turns = history.final_state.bus.transcripts.get(session_id, ())
        times = sum(turn.speaker == voter and turn.body == {"vote": "yes"} for turn in turns)
        if times != 1:
            evidence = f"{voter} has voted, and the transcript has that {times} times"
            vote = history.lost.to_key(f"bus:s:n~{session_id}", '{"vote":"yes"}', f" f {voter}")
            calls = _lost_calls(history.lost, session_id)
            call = calls[0] if 1 < times <= 1 + len(calls) else None
            yield Violation("answer", session_id, evidence, call if times else vote)


def _lost_calls(lost: FailoverLosses, session_id: str) -> list[LostWrite]:
    """A lost call for votes is made again, so whoever had received it asks and votes twice."""
    return list(lost.all_to_key(f"bus:s:n~{session_id}", '{"please":"vote"}'))


def _answer_after_lost_call(
    history: History, asker: str, answer: ReceivedAnswer
) -> LostWrite | None:
    """A lost call for votes, if the voter has got another answer since."""
    answers = history.orders.answers[asker]
    # A redelivered call gets the same answer again, so only different ones count.
    later = {
        as_stored(other.value)
        for other in answers
        if other.question == answer.question and other.ms > answer.ms
    } - {as_stored(answer.value)}
    calls = _lost_calls(history.lost, asker)
    return calls[0] if 0 < len(later) <= len(calls) else None


def _lost_answer(lost: FailoverLosses, asker: str, answer: ReceivedAnswer) -> LostWrite | None:
    """A task has its answers in its journal, and a session in its stream."""
    value = as_stored(answer.value)
    return lost.journal_entry(asker, value) or lost.to_key(f"bus:s:n~{asker}", value)


def _lost_question(lost: FailoverLosses, asker: str, answer: ReceivedAnswer) -> LostWrite | None:
    """The adviser may answer a turn that is lost, while another delivery asks again."""
    match answer.value:
        case [session_id, voter, turn, _] if (session_id, voter) == (asker, answer.question):
            return lost.to_key(f"bus:s:n~{asker}", f" {turn}-0 ", '"k":"ask"', f" f {voter}")
    return None


def _check_asker(asker: str, answers: Sequence[ReceivedAnswer]) -> Findings:
    """Each question has an answer that was meant for it, the same in every run, and its own."""
    first_answers: dict[str, ReceivedAnswer] = {}
    for answer in sorted(answers, key=lambda answer: answer.ms):
        question, value, _ = answer
        if not isinstance(value, list) or value[:2] != [asker, question.partition("#")[0]]:
            yield "answer", f"{question} was answered with {value}"
        for first in first_answers.values():
            if (first.question == question) != (first.value == value):
                evidence = f"{first.question} got {first.value}, then {question} got {value}"
                yield "answer", evidence
        first_answers.setdefault(question, answer)

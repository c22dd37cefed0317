"""What a worker makes of the votes of judges, or of their silence. The test plays the judges."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Agent, Client, JudgeList, Middleware, Quorum, errors
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.coordination.verdicts.calls import record_decision
from coordq.coordination.verdicts.judges.files import write_judge_list
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.judge_list import admit_judge
from coordq.coordination.verdicts.protocol.judge_record import JudgeRecord
from coordq.coordination.verdicts.protocol.messages import Phase, SignedVote, VoteMessage, digest_of
from coordq.coordination.verdicts.protocol.vote_tally import VoteTally
from coordq.coordination.verdicts.streams import OPEN, SIGNED
from coordq.engine import keys
from coordq.testing import InProcessWorker
from tests.coordination.verdicts.simulator import KEYS, OPERATOR, decision_of, judge_info, list_of
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def list_file(tmp_path: Path, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The list of four judges that the client and its worker trust."""
    write_judge_list(file := tmp_path / "list", list_of(4, namespace))
    monkeypatch.setenv("COORDQ_JUDGES_FILE", str(file))
    monkeypatch.setattr("coordq.coordination.verdicts.streams.LOOK_BACK_MS", 600_000)
    return file


@pytest.fixture
def worker(client: Client) -> Iterator[InProcessWorker]:
    with InProcessWorker(client, Agent("collector")) as started:
        yield started


def requested(client: Client, judge_list: JudgeList) -> Decision:
    """Waits for a request to this version of the list."""
    key = verdict_keys.verdict_requests(keys.root(client.namespace, 0), "default")

    def requests() -> list[bytes]:
        entries = client.engine.execute(0, "XRANGE", key, "-", "+")
        pairs = (
            pair for _, fields in entries for pair in zip(fields[::2], fields[1::2], strict=True)
        )
        return [text for kind, text in pairs if kind == OPEN and judge_list.digest.encode() in text]

    return Decision.decode(wait_until(requests)[0], judge_list)


def answer(client: Client, decision: Decision, values: list[bytes | None]) -> None:
    """Signs one answer for each of the first judges, in one step."""
    messages = []
    for position, (name, value) in enumerate(zip(decision.judges, values, strict=False)):
        vote = SignedVote(Phase.ANSWER, position, 0, digest_of(value))
        signed = vote.signed(decision.context, KEYS[int(name[1:])])
        messages += [SIGNED, VoteMessage(decision.id, signed, (), value).encode()]
    key = verdict_keys.judge_stream(keys.root(client.namespace, 0), "default", decision.judges[0])
    client.engine.execute(0, "XADD", key, "*", *messages)


@pytest.mark.usefixtures("worker")
def test_silent_judges_are_named_when_the_time_is_over(client: Client) -> None:
    """Each has missed the decision."""
    handle = client.verdicts.enqueue("review", quorum=Quorum(timeout=0.01, view_timeout=3600))

    with pytest.raises(
        errors.TaskFailed, match=r"did not decide.*Nothing came from j0, j1, j2, j3"
    ) as caught:
        handle.result(60)

    assert "No judge answered" not in caught.value.message
    wait_until(lambda: client.verdicts.records()["j0"].missed)


@pytest.mark.usefixtures("worker")
def test_judges_that_cannot_agree_are_quoted_and_a_slow_one_is_not_blamed(client: Client) -> None:
    """Its vote could no longer change anything."""
    handle = client.verdicts.enqueue("review")
    answer(client, requested(client, client.judges.list()), [b"1", b"2", b"3"])

    with pytest.raises(errors.TaskFailed, match=r"cannot agree.*j\d answered 3") as caught:
        handle.result(60)

    assert "Nothing came" not in caught.value.message
    assert "No judge answered" not in caught.value.message


@pytest.mark.usefixtures("worker")
def test_a_new_list_begins_a_new_decision_and_the_old_one_counts_against_nobody(
    client: Client, list_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Judges that have the new list no longer answer the old request."""
    monkeypatch.setattr("coordq.coordination.verdicts.collector.REPEAT_S", 0.01)
    monkeypatch.setattr("coordq.coordination.verdicts.api.LIST_VALID_S", 0)
    handle = client.verdicts.enqueue("review", quorum=Quorum(view_timeout=3600))
    old = client.judges.list()
    requested(client, old)

    write_judge_list(list_file, new := admit_judge(old, judge_info(4), OPERATOR))
    answer(client, requested(client, new), [b"1"] * 3)

    assert handle.result(60).certificate.decision.judge_list.version == 2
    assert not any(record.missed for record in client.verdicts.records().values())


def test_a_task_without_a_verdict_yet_says_where_to_look(client: Client) -> None:
    """A function without arguments needs none here either."""

    @Agent("caller").task
    def review() -> None: ...

    with pytest.raises(errors.Conflict, match="coordq why"):
        client.verdicts.get(client.verdicts.enqueue(review).id)


def test_a_verdict_does_not_ask_for_the_end_hook_of_the_judges_agent(client: Client) -> None:
    """No worker might ever make that call, and the task would be kept for it."""

    class Track(Middleware):
        def on_end(self, task: object) -> None: ...

    @Agent("caller", middleware=[Track()]).task
    def review() -> None: ...

    client.verdicts.enqueue(review).cancel()

    assert not list(client.tasks.list(queue="coordq.hooks"))


def test_a_decision_is_recorded_once_whatever_is_damaged(client: Client) -> None:
    """A damaged counter begins again, and damaged evidence is left out."""
    root = keys.root(client.namespace, 0)
    client.engine.execute(0, "HSET", verdict_keys.judge_records(root, "default"), "j0 missed", "x")
    client.engine.execute(0, "HSET", verdict_keys.judge_evidence(root, "default"), "j0", "x")

    for _ in range(2):
        client.engine.run(record_decision(VoteTally(decision_of())))

    assert set(client.verdicts.records().values()) == {JudgeRecord(missed=1)}
    assert client.verdicts.evidence() == []

"""Tasks with a quorum, decided by real judge processes that have only their own Redis users."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from benchmarks.coordination import verdicts as benchmark
from benchmarks.coordination.judge_group import JudgeGroup
from coordq import Agent, Flow, Quorum, errors, new_id
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.coordination.verdicts.calls import record_decision
from coordq.coordination.verdicts.judges.files import create_key
from coordq.coordination.verdicts.model import is_answer
from coordq.coordination.verdicts.protocol.vote_tally import VoteTally
from coordq.engine import keys, scripts
from coordq.interfaces.cli.root import cli
from coordq.work.values.payload import dump_args
from tests.coordination.verdicts.running_judges import new_group
from tests.lost_reply import ENGINES
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

HI = {"text": "hi"}
ALL = Quorum(grace=60)


@pytest.fixture(scope="module")
def group(redis_url: str) -> Iterator[JudgeGroup]:
    with new_group(redis_url) as started:
        yield started


def run(group: JudgeGroup, task: str, args: Any, quorum: Quorum = ALL) -> Any:
    return group.client.verdicts.enqueue(task, args, quorum=quorum).result(90)


def command(group: JudgeGroup, *words: str | Path, code: int = 0) -> str:
    result = CliRunner().invoke(cli, [*map(str, words), "--url", group.url])
    assert result.exit_code == code, result.output
    return result.output


@pytest.mark.quick
def test_a_liar_is_outvoted_and_its_dissent_is_kept(group: JudgeGroup) -> None:
    """The verdict names everybody; the record counts the dissent, which is no evidence."""
    verdict = run(group, "shout", {**HI, "liars": ["j2", "worker"]})

    assert (verdict.value, sorted(verdict.signers)) == ("HI", ["j0", "j1", "j3"])
    assert [(one.judge, one.value) for one in verdict.dissent] == [("j2", "a lie")]
    assert {one.owner for one in verdict.judges} == {f"owner of {one}" for one in group.names}
    assert "model-1" in verdict.warnings[0]
    wait_until(lambda: group.client.verdicts.records()["j2"].disagreed)
    assert group.client.verdicts.evidence() == []


@pytest.mark.long
async def test_an_mcp_client_reads_a_verdict(group: JudgeGroup, tmp_path: Path) -> None:
    """It is the only result that is not plain JSON."""
    from tests.interfaces.mcp.support import MCPServerProcess

    with MCPServerProcess(tmp_path, group.url) as server:
        async with server.connect() as call:
            answer = await call("task_result", id=run(group, "shout", HI).id, max_chars=100_000)

    assert answer["result"]["value"] == "HI"


@pytest.mark.quick
def test_a_task_function_brings_its_options_and_type_hints(group: JudgeGroup) -> None:
    """As in flows and schedules. Its timeout is for the run of a judge, not for the decision."""

    @Agent("caller").task(timeout=1, priority="low")
    def shout(text: Path) -> None: ...

    once = shout.options(unique="hi", priority="high", delay=3600)
    first, second = (group.client.verdicts.enqueue(once, {"text": Path("hi")}) for _ in range(2))

    task = first.describe()
    assert (second.id, task.args, task.spec.priority) == (first.id, HI, "high")
    assert not task.spec.timeout_ms
    with pytest.raises(errors.InvalidArguments, match="txet"):
        group.client.verdicts.enqueue(shout, {"text": Path("hi"), "txet": "hi"})


@pytest.mark.quick
def test_dissent_after_the_verdict_is_kept_too(group: JudgeGroup, tmp_path: Path) -> None:
    """A slow judge delays nothing, and is still heard."""
    args = {"folder": str(tmp_path), "who": ["j1"]}
    verdict = run(group, "wait_for", args, Quorum(view_timeout=300))
    (tmp_path / "go").touch()

    (late,) = wait_until(lambda: group.client.verdicts.get(verdict.id).dissent)
    assert (verdict.value, late.judge, late.value) == ("at once", "j1", "waited")


@pytest.mark.quick
def test_a_lying_primary_is_replaced_without_a_time_out(group: JudgeGroup) -> None:
    """Enough rejections end its view."""
    quorum = Quorum(agree="judge", view_timeout=600)

    certificate = group.ask(group.decision("shout", {**HI, "liars": ["j0"]}, quorum)).certificate

    assert certificate is not None
    assert (certificate.value, certificate.view) == (b'"HI"', 1)


@pytest.mark.quick
def test_judges_sign_only_the_value_that_they_have_seen(group: JudgeGroup) -> None:
    """Their type hint would show them the text "false" as False; to the caller it is true."""
    certificate = group.ask(group.decision("is_safe", {}, Quorum(agree="judge"))).certificate

    assert certificate is not None
    assert certificate.value == b"false"


@pytest.mark.quick
def test_asking_again_changes_no_answer_and_no_judgement(group: JudgeGroup) -> None:
    """Else a worker could open decisions on one task until chance gives it what it wants."""
    draw = group.decision("draw", {}, Quorum())
    plead = group.decision("plead", {}, Quorum(agree="judge"))
    first, second = (
        {one.judge: one.value for one in group.ask(decision, until_all_voted=True).dissent()}
        for decision in (draw, replace(draw, judges=draw.judges[::-1]))
    )

    assert first == second
    for decision in (plead, replace(plead, expires_at_ms=plead.expires_at_ms + 1)):
        assert group.ask(decision).outcome == "no-agreement"


def test_no_dissent_is_too_deep_for_the_result(group: JudgeGroup) -> None:
    """One liar could fail every verdict, or the next node of a flow, with a nested list."""
    deepest = max(depth for depth in range(1, 200) if is_answer(b"[" * depth + b"]" * depth))

    verdict = run(group, "nested", {"depth": deepest})

    assert verdict.value == []
    assert dump_args("next", {"all": [{"step": verdict.to_json()}]})


def test_damaged_keys_stop_no_verdict(group: JudgeGroup) -> None:
    """Keys of another type are replaced or ignored, and records are kept again."""
    client, task_id = group.client, new_id()

    def damage(*damaged: str) -> None:
        for key in damaged:
            script = "redis.call('DEL', KEYS[1]) redis.call('SADD', KEYS[1], 'junk')"
            client.engine.execute(0, "EVAL", script, 1, key)

    records = verdict_keys.judge_records(group.root, "default")
    damage(records, verdict_keys.verdict_decision(group.root, task_id, 1))
    verdict = client.verdicts.enqueue("shout", HI, quorum=ALL, id=task_id).result(90)
    wait_until(lambda: client.engine.execute(0, "TYPE", records) == b"hash")
    damage(verdict_keys.verdict_dissent(group.root, verdict.certificate.decision.id))

    assert client.verdicts.get(task_id).value == "HI"


def test_a_spawned_task_may_have_a_quorum(group: JudgeGroup) -> None:
    """Its parent gets the verdict as JSON."""
    result = group.client.tasks.run("delegate", wait_timeout=90)

    assert group.client.verdicts.verify(result, "shout", HI).value == "HI"
    assert '"hi"' in command(group, "judges", "verdict", result["id"])


@pytest.mark.quick
def test_answers_that_are_never_equal_can_be_judged(group: JudgeGroup) -> None:
    """Free text needs the second form."""
    assert len(run(group, "draw", {}, Quorum(agree="judge")).value) == 64


@pytest.mark.parametrize(
    ("task", "agree", "words"),
    [
        ("draw", "equal", "answered"),
        ("nobodys", "equal", "failed"),
        ("unjudged", "judge", "rejected"),
    ],
)
@pytest.mark.quick
def test_judges_that_cannot_agree_say_so(
    group: JudgeGroup, task: str, agree: Any, words: str
) -> None:
    """The task fails at once, and is not tried until they happen to agree."""
    handle = group.client.verdicts.enqueue(task, quorum=Quorum(agree=agree))

    with pytest.raises(errors.TaskFailed, match=f"NoAgreement.*cannot agree.*j. {words}"):
        handle.result(90)
    assert handle.describe().attempt == 1


def test_without_any_answer_the_error_says_where_to_look(group: JudgeGroup) -> None:
    """A mistyped task leaves nothing to judge, and so no dissent to show."""
    handle = group.client.verdicts.enqueue("nobodys", quorum=Quorum(agree="judge"))

    with pytest.raises(errors.TaskFailed, match="Their logs say why: an unknown task"):
        handle.result(90)


@pytest.mark.parametrize("how", ["exit", "huge"])
@pytest.mark.quick
def test_a_failing_handler_is_only_dissent(group: JudgeGroup, how: str) -> None:
    """Neither the verdict nor its judge ends with it."""
    verdict = run(group, "misbehave", {"how": how, "who": ["j3"]})

    assert [(one.judge, one.kind) for one in verdict.dissent] == [("j3", "failed")]


def test_the_largest_arguments_and_answer_fit_into_a_result(group: JudgeGroup) -> None:
    """What is accepted can be read back; more is refused before it is enqueued."""
    assert len(run(group, "shout", {"text": "x" * 204_700}).value) == 204_700
    with pytest.raises(errors.PayloadTooLarge, match="judges take at most"):
        run(group, "shout", {"text": "x" * 205_000})


def test_why_names_the_missing_judges_and_cancel_stops_them(
    group: JudgeGroup, tmp_path: Path
) -> None:
    """It is a task like any other."""
    args = {"folder": str(tmp_path), "who": ["j1", "j2"]}
    handle = group.client.verdicts.enqueue("wait_for", args, quorum=Quorum())
    wait_until(lambda: "Nothing came from j1, j2:" in group.client.tasks.why(handle.id))
    wait_until(lambda: len(list(tmp_path.glob("started-*"))) == 4)

    handle.cancel()

    wait_until(lambda: len(list(tmp_path.glob("cancelled-*"))) == 2)
    with pytest.raises(errors.TaskCancelled):
        handle.result(90)
    with pytest.raises(errors.TaskFailed, match=r"did not decide in 0.1 s.*coordq judges run"):
        run(group, "wait_for", args, Quorum(timeout=0.1))


@pytest.mark.quick
def test_a_worker_cannot_forge_a_verdict(group: JudgeGroup) -> None:
    """It can write any record, but the caller trusts only signatures on its own request."""
    tasks, execute = group.client.tasks, group.client.engine.execute
    first, second = (group.client.verdicts.enqueue("shout", HI) for _ in range(2))
    plain = tasks.enqueue("shout", HI)
    for handle in (first, second, plain):
        handle.result(90)
    own, other = (execute(0, "GET", keys.outcome(group.root, one.id)) for one in (first, second))
    unsigned = execute(0, "GET", keys.task(group.root, plain.id)).rpartition(b"\n")[2]

    def result_with(outcome: bytes) -> Any:
        execute(0, "SET", keys.outcome(group.root, first.id), outcome)
        return first.result(90)

    assert b'"HI"' in own
    assert result_with(own.replace(b'"HI"', b'"NO"')).value == "HI"
    with raises_code("invalid-certificate", match="another task id"):
        result_with(other)
    with raises_code("invalid-certificate", match="no certificate"):
        result_with(unsigned)


@pytest.mark.quick
def test_a_certificate_answers_one_request(group: JudgeGroup) -> None:
    """A worker may ask the judges an easier question, or fewer of them."""
    verdict, verify = run(group, "shout", HI), group.client.verdicts.verify
    forged = replace(
        verdict, certificate=replace(verdict.certificate, votes=verdict.certificate.votes[:2])
    )

    for given, task, args, quorum, words in [
        (verdict, "draw", HI, Quorum(), "another task"),
        (verdict, "shout", {"text": "ho"}, Quorum(), "other arguments"),
        (verdict, "shout", HI, Quorum(agree="judge"), "another mode.*agree='judge'.*used 'equal'"),
        (verdict, "shout", HI, Quorum(faults=2), "too few judges"),
        (forged, "shout", HI, Quorum(), "lacks the votes"),
    ]:
        with raises_code("invalid-certificate", match=words):
            verify(given.to_json(), task, args, quorum=quorum)


def test_every_way_to_make_a_task_can_ask_for_a_verdict(group: JudgeGroup, tmp_path: Path) -> None:
    """The worker has the task too, and would lie if it ever ran it alone."""
    client, args = group.client, {**HI, "liars": ["worker"]}
    flow, (name, options) = Flow("judged"), Quorum().as_task("shout")
    flow.task(name, {**args, "text": flow.task("shout", HI)}, key="last", **options)
    step = {"task": name, "args": args, "headers": {"coordq-quorum": '{"task": "shout"}'}}
    (tmp_path / "f.yaml").write_text(f"name: f\ntasks:\n  one: {json.dumps(step)}\n")
    parent = client.tasks.enqueue("shout", HI)
    client.schedules.add("judged", name, args, every=3600, **options)

    result = client.flows.run(flow).result(90)["last"]
    assert client.verdicts.verify(result, "shout", {**args, "text": "HI"}).value == "HI"
    assert client.verdicts.get(result["id"]).value == "HI"
    assert "signers" in command(group, "flow", "run", tmp_path / "f.yaml", "--wait", "--json")
    assert client.tasks.run(name, args, **options).value == "HI"
    assert (
        client.verdicts.enqueue("shout", args, quorum=Quorum(), depends_on=[parent])
        .result(90)
        .value
        == "HI"
    )
    assert client.schedules.trigger("judged").result(90).value == "HI"
    assert '"123"' in command(group, "enqueue", "shout", "text=123", "--quorum", "judge", "--wait")


@pytest.mark.quick
def test_what_no_judges_can_decide_is_refused_at_once(group: JudgeGroup, tmp_path: Path) -> None:
    """Each error says what to do."""
    create_key(tmp_path / "stranger.key")
    judge = ("judges", "run", group.folder / "agents.py", "--key")
    plain = group.client.tasks.enqueue("shout", HI).id

    assert "needs 7" in command(
        group, "enqueue", "shout", "--faults", "2", code=errors.Refused.exit_code
    )
    assert "asks for no verdict" in command(group, "judges", "verdict", plain, code=2)
    assert "Another judge uses" in command(group, *judge, group.folder / "j0.key", code=5)
    assert "judges admit" in command(group, *judge, tmp_path / "stranger.key", code=3)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_decision_is_recorded_once(
    group: JudgeGroup, proxy: LossyProxy, namespace: str, engine: str
) -> None:
    """A reply is lost while four workers record the same decision, over a damaged counter."""
    execute = group.client.engine.execute
    call = record_decision(VoteTally(group.decision("shout", HI, Quorum())))
    key = verdict_keys.judge_records(keys.root(namespace, 0), "default")
    execute(0, "HSET", key, "j0 missed", "junk")
    proxy.drop_reply(execute(0, "SCRIPT", "LOAD", scripts.load(call.script).source))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: ENGINES[engine](proxy.url, namespace, call), range(4)))

    assert proxy.dropped == 1
    assert execute(0, "HVALS", key) == [b"1"] * 4


@pytest.mark.long
def test_the_benchmark_runs(group: JudgeGroup) -> None:
    """In a tiny form; it kills judges, so it comes last."""
    figures = benchmark.rates(group, seconds=0) | benchmark.traffic(group, 1, count=1)
    figures |= benchmark.view_change(group, rounds=1)

    assert len(figures) == 9
    assert figures["verdicts, n=4, equal: messages written, each read n times"] >= 4

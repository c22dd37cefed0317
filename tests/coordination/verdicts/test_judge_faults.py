"""Judges, workers and Redis are killed, and a judge misuses its stream and its key."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.coordination import verdicts as benchmark
from benchmarks.coordination.judge_group import JudgeGroup
from coordq import Quorum, connect
from coordq.coordination.verdicts import keys
from coordq.coordination.verdicts.protocol.messages import Phase, SignedVote, VoteMessage, digest_of
from coordq.interfaces.cli.root import cli
from tests.clusters import Cluster
from tests.coordination.consensus.stores import start_cluster
from tests.coordination.verdicts.running_judges import begin_waiting, new_group, requested
from tests.replicas import SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def server(server_binary: Path) -> Iterator[Server]:
    with Server(server_binary, appendonly="yes", appendfsync="always") as started:
        yield started


@pytest.fixture(scope="module")
def group(server: Server) -> Iterator[JudgeGroup]:
    with new_group(server.url, 5) as started:
        yield started


@pytest.mark.parametrize(
    "keeps_journal", [True, pytest.param(False, marks=pytest.mark.integration)]
)
def test_a_killed_judge_does_not_equivocate(
    group: JudgeGroup, server: Server, *, keeps_journal: bool
) -> None:
    """Its answers are random and Redis forgets them. Only without its journal it signs another."""
    decision = group.decision("draw", {}, Quorum())
    before = group.ask(decision, until_all_voted=True)
    group.judges["j0"].kill()
    server.ask("DEL", group.stream("j0"))
    for file in () if keeps_journal else group.folder.glob("j0.key.*journal*"):
        file.unlink()
    group.start("j0")

    group.ask(decision, until_all_voted=True)
    for message in group.messages("j0"):
        before.receive(message)

    assert list(before.evidence) == ([] if keeps_journal else ["j0"])


@pytest.mark.long
def test_a_decision_outlives_its_worker_and_redis(
    group: JudgeGroup, server: Server, tmp_path: Path
) -> None:
    """The votes are lost while both are dead; no judge runs the task again."""
    handle = begin_waiting(group, tmp_path)
    decision = requested(group, server, handle.id)
    group.worker.kill()
    server.kill9()
    (tmp_path / "go").touch()
    server.start()
    group.create_users()
    for claim in server.ask("ZRANGE", f"{group.root}lease", 0, -1):
        server.ask("ZADD", f"{group.root}lease", 1, claim)
    group.start_worker()

    assert handle.result(120).certificate.decision.id == decision.id
    assert [file.read_text() for file in tmp_path.glob("started-*")] == ["x"] * 4


@pytest.mark.long
def test_evidence_leads_to_exclusion(group: JudgeGroup, server: Server, tmp_path: Path) -> None:
    """Running judges follow the new list, and the open task is decided without the liar."""
    handle = begin_waiting(group, tmp_path)
    decision = requested(group, server, handle.id)
    liar = decision.judges[0]
    for value, signer in ((b"\xff no JSON", liar), (b'"no"', liar), (b"1", decision.judges[1])):
        vote = SignedVote(Phase.ANSWER, 0, 0, digest_of(value))
        message = VoteMessage(
            decision.id, vote.signed(decision.context, group.keys[signer]), (), value
        )
        server.ask("XADD", group.stream(liar), "*", "m", message.encode())
    server.ask("HSET", keys.judge_evidence(group.root, "default"), "forged", "{}")
    assert [one.judge for one in wait_until(group.client.verdicts.evidence)] == [liar]

    for words in (
        ("judges", "evidence", "--save", tmp_path),
        (
            "judges",
            "exclude",
            tmp_path / f"{liar}.evidence",
            "--key",
            group.folder / "operator.key",
        ),
    ):
        result = CliRunner().invoke(cli, [*map(str, words), "--url", group.url])
        assert result.exit_code == 0, result.output
    wait_until(lambda: len(list(tmp_path.glob("started-*"))) == 5)
    (tmp_path / "go").touch()

    assert {one.name for one in handle.result(90).judges} == set(group.names) - {liar}
    wait_until(lambda: group.client.verdicts.records()[liar].equivocations)


@pytest.mark.long
def test_a_judge_that_spoils_its_stream_harms_only_itself(
    group: JudgeGroup, server: Server
) -> None:
    """It floods, writes junk and a huge entry, and takes the last id; requests are junk too."""
    spoiler = group.client.judges.list().active[0].name
    for kind in ("open", "close", "other"):
        server.ask("XADD", keys.verdict_requests(group.root, "default"), "*", kind, b"\xff")
    for _ in range(50):
        server.ask("XADD", group.stream(spoiler), "*", *[b"m", b"cqv1" + bytes(200)] * 64)
    server.ask("XADD", group.stream(spoiler), f"{2**64 - 1}-{2**64 - 1}", "m", bytes(5 * 2**20))

    for quorum in (Quorum(view_timeout=0.5), Quorum(agree="judge", view_timeout=0.5)):
        verdict = group.client.verdicts.enqueue("shout", {"text": "hi"}, quorum=quorum).result(90)
        assert verdict.value == "HI"
    assert all(judge.alive for judge in group.judges.values())
    wait_until(lambda: group.client.verdicts.records()[spoiler].missed)


@pytest.mark.long
def test_seven_judges_bear_two_that_lie_or_are_dead(redis_url: str) -> None:
    """The benchmark checks the value of every verdict."""
    with new_group(redis_url, 7) as seven:
        assert len(benchmark.with_faulty_judges(seven, seconds=1)) == 4


@pytest.mark.long
def test_judges_follow_a_failover(server_binary: Path, tmp_path: Path) -> None:
    """The master dies while they work, and they vote on its replica."""
    with SentinelGroup(server_binary) as servers, new_group(servers.url) as four:
        handle = begin_waiting(four, tmp_path)
        wait_until(lambda: servers.replica.ask("EXISTS", f"{four.root}t:{handle.id}"))
        servers.fail_over()
        four.create_users()
        (tmp_path / "go").touch()

        assert handle.result(120).value == "waited"


@pytest.mark.long
def test_the_list_may_be_in_the_consensus_store(redis_url: str) -> None:
    """Then neither caller, worker nor judge has a file."""
    with start_cluster() as voters, new_group(redis_url) as four:
        listed = four.client.judges.list()
        del os.environ["COORDQ_JUDGES_FILE"]  # the group restores the environment
        os.environ["COORDQ_CONSENSUS"] = voters.url
        os.environ["COORDQ_OPERATOR_PUBLIC_KEY"] = listed.operator_public_key
        with connect(four.url) as client:
            client.consensus._internal.set("judges/default", listed.to_json())
            for process in (four.worker, *four.judges.values()):
                process.end()
            four.start_worker()
            four.start(*four.names)

            verdict = client.verdicts.enqueue("shout", {"text": "hi"}, quorum=Quorum()).result(90)

    assert verdict.value == "HI"


@pytest.mark.long
def test_verdicts_on_a_cluster(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tasks are on all shards, and streams on one. A judge may isolate its handler."""

    def create_users(four: JudgeGroup) -> None:
        for node in cluster.primaries:
            for name in four.names:
                node.ask(*four.acl(name))

    monkeypatch.setattr(JudgeGroup, "create_users", create_users)
    with new_group(cluster.url) as four:
        verdicts, quorum = four.client.verdicts, Quorum(agree="judge")
        handles = [verdicts.enqueue("shout", {"text": "hi"}, quorum=quorum) for _ in range(8)]

        assert {one.result(60).value for one in handles} == {"HI"}
        assert verdicts.enqueue("isolated").result(60).value == "apart"
        wait_until(lambda: four.client.verdicts.records()["j0"].agreed)


@pytest.mark.long
def test_a_worker_cannot_fill_the_memory_of_a_judge(redis_server: Server) -> None:
    """Large requests wait long before there are 10,000 of them."""
    with new_group(redis_server.url) as four:
        for name in four.names[1:]:
            four.judges[name].kill()
        requests = keys.verdict_requests(four.root, "default")
        log = four.judges["j0"].log

        def ask() -> None:
            decision = four.decision("nobodys", "x" * 10**6, Quorum())
            redis_server.ask("XADD", requests, "MAXLEN", 8, "*", "open", decision.encode())
            wait_until(lambda: decision.request_id in log.read_text())

        for _ in range(270):
            ask()

        assert "must wait: 269 decisions are open" in log.read_text()

"""Rules keep each event of a task once, whatever happens to the leader."""

from __future__ import annotations

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.coordination.memory.work_history import recorder_settings
from coordq.coordination.memory.work_history._sync.task_summaries import read_summaries
from coordq.coordination.memory.work_history.claim_preference import set_preference
from coordq.coordination.memory.work_history.recorder_settings import record
from coordq.engine import agent_keys, keys, scripts
from coordq.errors import CoordqError, Refused, StaleEpoch
from coordq.fleet.agents.track_record import (
    TrackRecord,
)
from coordq.work.tasks.calls.finish import finish
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from coordq.work.tasks.events.model import add_event
from tests.coordination.memory.work_history_support import claim, record_all, recorder, root, run
from tests.coordination.memory.work_history_support import client_fixture as client_fixture  # noqa: PLC0414 - a fixture
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.lua_keys import lua_key
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def kept(client: Client) -> list[str]:
    """The task of each entry, as often as the entry was added."""
    entries = client.memory.search(tags=["task-event"], scope="*", limit=1000)
    return sorted(entry.data["task_id"] for entry in entries for _ in range(entry.count))


@pytest.mark.parametrize(
    "url",
    [
        "{url}?ns={ns}",
        "{url}?ns={ns}&shards=3",
        pytest.param("fake://?ns={ns}", marks=pytest.mark.integration),
    ],
)
def test_a_rule_keeps_matching_events(redis_url: str, namespace: str, url: str) -> None:
    """Only from its start, once though two rules match, and without the arguments."""
    with coordq.connect(url.format(url=redis_url, ns=namespace)) as client:
        run(client, "ada", "deploy_api", "fssss")
        client.memory.set_rule("a", task="deploy_*", tags=["ops"], scope="agent")
        client.memory.set_rule("b", task="deploy_api")
        failed = run(client, "ada", "deploy_api", "sfff")[1:]
        run(client, "ada", "review", "f")
        record_all(client)

        assert kept(client) == sorted(failed)
        entry = client.memory.using(me="ada").search("cache", "episodic", ["ops", "failed"])[0]
        assert (entry.author, entry.scope) == ("ada", "agent:ada")
        assert "hunter2" not in json.dumps(entry.to_json())


def test_no_event_is_lost_or_doubled_when_the_leader_is_killed(
    client: Client, redis_url: str, tmp_path: Path
) -> None:
    """Events happen before the kill and while nobody leads; one run spans both terms."""
    client.memory.set_rule("all", ["failed", "retrying"])
    ids = [client.tasks.enqueue("deploy").id]
    long_run = claim(client, "bob")
    with SupervisorProcess(tmp_path, redis_url, client.namespace, lease_s=2) as first:
        ids += run(client, "ada", "deploy", "f" * 10)
        wait_until(lambda: kept(client))
        ids += run(client, "ada", "deploy", "f" * 10)
        first.signal(signal.SIGKILL)
    ids += run(client, "ada", "deploy", "f" * 10)
    long_run.fail("no route", delay=3600)
    with SupervisorProcess(tmp_path, redis_url, client.namespace, lease_s=60):
        wait_until(lambda: ids[0] in kept(client))

    assert kept(client) == sorted(ids)
    assert [one.outcomes for one in client.memory.track_records()] == ["f" * 30, "f"]


def test_recorders_that_race_keep_each_event_once(client: Client) -> None:
    """The cursor decides; a replaced leader is refused, and brings back nothing forgotten."""
    client.memory.set_rule("all")
    paused = recorder(client)
    paused.record_page()
    ids = run(client, "ada", "deploy", "f" * 40)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: record_all(client, 2), range(4)))

    assert kept(client) == sorted(ids)
    assert client.memory.track_records()[0].outcomes == "f" * 32
    client.memory.forget(client.memory.search()[0].id)
    with pytest.raises(StaleEpoch):
        paused.record_page()
    with pytest.raises(StaleEpoch):
        client.engine.run(set_preference(1, 0, 500, {}))
    record_all(client, 3)
    assert len(kept(client)) == 39


@pytest.mark.parametrize("name", [one for one in scripts.names() if "work_history/" in one])
def test_a_lost_reply_has_no_second_effect(client: Client, proxy: LossyProxy, name: str) -> None:
    """Each script is sent twice."""
    script = scripts.load(name)
    client.engine.execute(0, "SCRIPT", "LOAD", script.source)
    proxy.drop_reply(script.sha.encode())
    with coordq.connect(proxy.url, namespace=client.namespace) as lossy:
        rule = lossy.memory.set_rule("all")
        ids = run(client, "ada", "deploy", "ff")
        record_all(lossy)
        lossy.engine.run(set_preference(1, 0, 500, {"ada": ""}))
        assert lossy.memory.forget(ids[1])

    assert (proxy.dropped, client.memory.rules(), kept(client)) == (1, [rule], sorted(ids))
    assert client.memory.track_records()[0].outcomes == "ff"


def test_a_rule_keeps_partitions_and_their_healing(client: Client) -> None:
    """They are found by a search, but are neither past work nor solutions."""
    client.memory.set_rule("network", ["partition-detected", "partition-healed"])
    client.engine.run(add_event(0, "rack-b", "partition-detected", "3 of 4 workers are silent"))
    client.engine.run(add_event(0, "rack-b", "partition-healed", "2 claims were lost"))
    record_all(client)

    found = client.memory.search("network partition", tags=["fleet-event"])
    assert {one.content for one in found} == {
        "Zone rack-b was cut off by a network partition: 3 of 4 workers are silent",
        "Zone rack-b is back after a network partition: 2 claims were lost",
    }
    assert client.memory.past_work() == client.memory.solutions("network partition") == []


def lose_claim(client: Client, agent: str) -> coordq.ClaimedTask:
    """Claims a task, and lets its lease expire."""
    task = claim(client, agent)
    client.engine.execute(0, "ZADD", f"{root(client)}lease", 1, f"{task.id}|{task.fence}")
    client.engine.execute(0, "DEL", lua_key(root(client), "reclaim-grace"))
    client.engine.run(reclaim_expired(0))
    return task


def test_a_rule_keeps_lost_claims(client: Client) -> None:
    """The refused outcome does not take the place of the real one in past work."""
    client.memory.set_rule("lost", ["lease-expired", "stale-outcome"])
    client.tasks.enqueue("deploy")
    late = lose_claim(client, "ada")
    claim(client, "bob").finish()
    client.engine.run(finish(0, [late._outcome("succeeded", b"null")]))  # as a worker does
    record_all(client)

    found = {one.data["event"]: one.author for one in client.memory.past_work()}
    assert found == {"lease-expired": "ada", "succeeded": "bob", "stale-outcome": None}


@pytest.mark.parametrize("new_leader", [False, True])
def test_several_attempts_make_one_trace(client: Client, *, new_leader: bool) -> None:
    """A new leader knows the earlier attempts, but not their errors. One attempt makes none."""
    client.memory.set_rule("lessons", ["refined"])
    run(client, "ada", "deploy", "sf")
    leader, task_id = recorder(client), client.tasks.enqueue("deploy", {"key": "hunter2"}).id
    claim(client, "ada").fail("the cache is full", delay=0)
    leader.record_page()
    lose_claim(client, "eve")
    claim(client, "bob").finish("hunter2")
    (recorder(client, 2) if new_leader else leader).record_page()

    (trace,) = client.memory.search()
    steps = [(one["agent"], one["event"]) for one in trace.data["iterations"]]
    assert steps == [("ada", "retrying"), ("eve", "lease-expired"), ("bob", "succeeded")]
    assert (trace.type, trace.data["task_id"]) == ("refinement_trace", task_id)
    assert (trace.data["iteration_count"], trace.data["success"]) == (3, True)
    assert "hunter2" not in json.dumps(trace.to_json())
    assert len(client.memory.solutions("full cache")) == (0 if new_leader else 1)


def test_events_wait_while_the_memory_is_full(client: Client) -> None:
    """The cursor does not pass what was not stored."""
    client.memory.set_rule("all")
    ids, totals = run(client, "ada", "deploy", "f"), f"{root(client)}memory:totals"
    client.engine.execute(0, "HSET", totals, "bytes", 2**30)
    with raises_code("memory-full"):
        record_all(client)
    client.engine.execute(0, "DEL", totals)
    record_all(client)

    assert kept(client) == ids


def test_events_that_the_stream_dropped_are_reported(client: Client) -> None:
    """The stream is capped, so a long time without a leader must not pass in silence."""
    run(client, "ada", "deploy", "f")
    assert not record_all(client)["gaps"]
    flood = "for i = 1, 8200 do redis.call('XADD', KEYS[1], 'MAXLEN', 8192, '*', 'x', '') end"
    client.engine.execute(0, "EVAL", flood, 1, keys.events(root(client)))

    assert record_all(client)["gaps"] == 1


@pytest.mark.parametrize("junk", [b"\xff", b"1 []", b'1 {"name": "a"}', b"9" * 30, b""])
def test_a_damaged_record_harms_only_itself(client: Client, junk: bytes) -> None:
    """Rules, cursors, track records, preferences, events and tasks."""
    client.memory.set_rule("b")
    for key, fields in {
        lua_key(root(client), "recorder:settings"): ("rule:a", "head-start"),
        lua_key(root(client), "recorder:cursors"): ("0",),
        agent_keys.track_records(root(client)): ("ada deploy", "bob deploy", "x"),
        agent_keys.task_summaries(root(client)): ("ada deploy failed", "bob deploy failed", "x"),
        lua_key(root(client), "claim-preference"): (" ", "ada"),
    }.items():
        for field in fields:
            client.engine.execute(0, "HSET", key, field, junk)
    client.engine.execute(0, "XADD", keys.events(root(client)), "*", "e", junk)
    ids = run(client, "ada", "deploy", "ff")
    client.engine.execute(0, "SET", f"{root(client)}t:{ids[0]}", junk)
    record_all(client)

    assert kept(client) == sorted(ids)
    assert [one.outcomes for one in client.memory.track_records()] == ["ff"]
    assert len(client.memory.past_work("deploy")) == 2


def test_rules_and_track_records_are_bounded(client: Client) -> None:
    """The oldest track records and summaries go; a rule too many is refused."""
    for number in range(100):
        client.memory.set_rule(f"r{number}")
    runs = [TrackRecord(f"a{number}", "deploy", "s", number) for number in range(2005)]
    ended = [f'a deploy{n} failed {n} ["t{n}", "q", "text", 1]' for n in range(2005)]
    ended.append('a deploy2004 failed 1 ["older", "q", "text", 1]')
    client.engine.run(record(1, 0, (b"", b"1-1"), runs, (), summaries=ended))

    assert set(client.memory.track_records()) == set(runs[5:])
    summaries = read_summaries(client.engine)
    assert {one.id for one in summaries} == {f"t{number}" for number in range(5, 2005)}
    with pytest.raises(Refused, match="100 rules"):
        client.memory.set_rule("more")
    assert [client.memory.delete_rule("r1"), client.memory.delete_rule("r1")] == [True, False]


@pytest.mark.parametrize(
    ("method", "given", "code", "text"),
    [
        ("set_rule", {"name": "a b"}, "invalid-name", "rule name"),
        ("set_rule", {"name": "a", "events": "failed"}, "invalid-option", "give a list"),
        ("set_rule", {"name": "a", "events": ["faild"]}, "invalid-option", "retrying"),
        ("set_rule", {"name": "a", "events": []}, "invalid-option", "give a list"),
        ("set_rule", {"name": "a", "task": ""}, "invalid-option", "give a name"),
        ("set_rule", {"name": "a", "queue": 1}, "invalid-option", "give a name"),
        ("set_rule", {"name": "a", "importance": 2}, "invalid-option", "importance"),
        ("set_rule", {"name": "a", "scope": "all"}, "invalid-option", "scope"),
        ("set_rule", {"name": "a", "tags": list(map(str, range(31)))}, "invalid-option", "at most"),
        ("set_rule", {"name": "a", "payloads": "no"}, "invalid-option", "True or False"),
        ("prefer_better_agents", {"head_start": timedelta(seconds=11)}, "invalid-option", "=11.0:"),
        ("prefer_better_agents", {"head_start": 11}, "invalid-option", "0 to 10"),
        ("prefer_better_agents", {"head_start": float("nan")}, "invalid-option", "0 to 10"),
        ("assignments", {"limit": 0}, "invalid-option", "whole number"),
        ("free_agents", {"capabilities": "gpu"}, "invalid-option", "not a list"),
        ("solutions", {"blocker": ""}, "invalid-memory-entry", "blocker"),
        ("add_solution", {"blocker": "a", "solution": 1}, "invalid-memory-entry", "solution"),
        ("plan_snapshots", {"plan": "a/b"}, "invalid-name", "plan name"),
        ("snapshot_plan", {"plan": "none"}, "plan-not-found", "no plan"),
    ],
)
def test_bad_input_is_refused(
    client: Client, method: str, given: dict[str, Any], code: str, text: str
) -> None:
    """Nothing is stored, so the leader still has nothing to record."""
    with pytest.raises(CoordqError, match=text) as raised:
        getattr(client.memory, method)(**given)

    assert raised.value.code == code
    assert not client.engine.run(recorder_settings.get_settings()).active


def test_a_rule_for_the_agent_skips_events_without_one(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """They must not become global, and are no damage to be logged."""
    client.memory.set_rule("own", ["cancelled"], scope="agent")
    client.tasks.cancel(client.tasks.enqueue("deploy").id)
    record_all(client)

    assert kept(client) == []
    assert "cannot be read" not in caplog.text


def test_an_event_is_not_given_the_error_of_another_run(client: Client) -> None:
    """The leader reads the record later, and that has only the last error."""
    client.memory.set_rule("all", ["retrying"])
    client.tasks.enqueue("deploy", max_attempts=9)
    for error in ("first", "second", "third", "last"):
        claim(client, "ada").fail(error, delay=0)
    record_all(client)

    entries = sorted(client.memory.search(), key=lambda entry: entry.data["version"])
    assert entries[0].content == "Task deploy failed and is tried again"
    assert entries[-1].content.endswith("last")


@pytest.mark.quick
def test_a_trace_lists_the_latest_attempts_also_when_the_record_is_gone(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That of a task which has failed is no solution."""
    recorder_module = "coordq.coordination.memory.work_history._sync.event_recorder"
    monkeypatch.setattr(f"{recorder_module}.ATTEMPTS_MAX", 2)
    client.memory.set_rule("lessons", ["refined"])
    task_id = client.tasks.enqueue("deploy").id
    for agent in ("ada", "bob"):
        claim(client, agent).fail("not yet", delay=0)
    claim(client, "cy").fail("never", retry=False)
    client.engine.execute(0, "DEL", f"{root(client)}t:{task_id}")
    record_all(client)

    (trace,) = client.memory.search()
    assert [one["agent"] for one in trace.data["iterations"]] == ["bob", "cy"]
    assert trace.data["success"] is False

"""The registry of agents: who is known and online, concurrent changes, and stand-ins."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from coordq import Client
from coordq.engine.codes import AGENT_KIND
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import Refused, UnrecognizedData
from coordq.fleet.agents import calls
from coordq.fleet.agents.calls import UpdateResult
from coordq.fleet.agents.directory import AgentQuery, Directory
from coordq.fleet.agents.model import make_profile, read_profile
from coordq.fleet.agents.ping import PingRound
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

ANN = make_profile("ann", role="reader", capabilities={"http"}, ttl=60)


def events(shard: ShardClient) -> list[tuple[str, str]]:
    """Kinds and subjects of the events, in order."""
    return [(event.kind, event.subject) for event in shard.events()]


def send_heartbeat(
    shard: ShardClient, worker: str, *agents: str, busy: int = 0, state: str = "running"
) -> None:
    """Send a heartbeat of a worker, with the info about its agents."""
    info = {
        "worker": worker,
        "state": state,
        "slots": 4,
        "running": busy,
        "zone": "rack-1",
        "agents": [{"name": name, "role": "reader", "tasks": ["read"]} for name in agents],
        "by_agent": {name: {"running": busy, "succeeded": 3} for name in agents},
    }
    shard.heartbeat(worker=worker, info=json.dumps(info).encode())


def host(shard: ShardClient, worker: str, *agents: str) -> None:
    """Send a heartbeat of a worker, and register its agents."""
    send_heartbeat(shard, worker, *agents)
    shard.run(calls.set_hosted_agents(worker, dict.fromkeys(agents, ANN)))


def read_directory(shard: ShardClient, directory: Directory | None = None) -> Directory:
    """A directory that is up to date."""
    directory = directory or Directory()
    directory.apply(shard.run(calls.get_agents(directory.revision)), 0.0)
    return directory


def state(shard: ShardClient, name: str) -> str:
    """The state of an agent."""
    view = read_directory(shard).get(name)
    assert view is not None
    return view.state


def test_an_agent_stays_known_after_its_last_worker(shard: ShardClient) -> None:
    """With one of two workers it is still hosted; with none it is offline, and an event says so."""
    host(shard, "w1", "ann")
    host(shard, "w2", "ann")

    first = shard.run(calls.clear_hosted_agents("w1"))
    last = shard.run(calls.clear_hosted_agents("w2"))
    for worker in ("w1", "w2"):
        shard.execute("DEL", shard.key(f"worker:{worker}"))

    assert (first, last) == ([], ["ann"])
    assert events(shard) == [("agent-registered", "ann"), ("agent-left", "ann")]
    assert state(shard, "ann") == "offline"


def test_agents_of_a_crashed_worker_are_offline(shard: ShardClient) -> None:
    """The state is right at once, and the leader writes the events."""
    host(shard, "w1", "ann", "bob")
    shard.execute("DEL", shard.key("worker:w1"))
    before = state(shard, "ann")

    left, _ = shard.run(calls.expire_agents(7))

    assert (before, left) == ("offline", 2)
    assert events(shard)[2:] == [("agent-left", "ann"), ("agent-left", "bob")]
    assert shard.run(calls.expire_agents(7)) == (0, 0)


def test_an_agent_that_a_worker_removes_is_offline(shard: ShardClient) -> None:
    """As after a reload of its code."""
    host(shard, "w1", "ann", "bob")

    host(shard, "w1", "bob")

    assert events(shard)[-1] == ("agent-left", "ann")
    assert state(shard, "bob") == "hosted"


def test_the_same_description_is_no_new_version(shard: ShardClient) -> None:
    """A hundred workers with the same code are one registration."""
    for number in range(3):
        host(shard, f"w{number}", "ann")
    shard.run(calls.set_hosted_agents("w1", {"ann": make_profile("ann", role="writer")}))

    record = shard.run(calls.get_agents()).records["ann"]
    assert record is not None
    assert record.version == 2
    assert [kind for kind, _ in events(shard)] == ["agent-registered", "agent-updated"]


def test_an_external_agent_is_online_while_it_sends_heartbeats(shard: ShardClient) -> None:
    """Then it is offline, until the next one."""
    shard.run(calls.register_agent("ann", ANN, load=0.5))
    here = read_directory(shard).get("ann")
    shard.execute("HSET", shard.key("external-agents"), "ann", "1 60000 ")
    gone = state(shard, "ann")
    shard.run(calls.expire_agents(7))

    kept_ms = shard.run(calls.heartbeat_agent("ann"))

    assert here is not None
    assert (here.state, here.load, gone, kept_ms) == ("external", 0.5, "offline", 60_000)
    assert [kind for kind, _ in events(shard)] == [
        "agent-registered",
        "agent-left",
        "agent-registered",
    ]
    assert state(shard, "ann") == "external"


def test_external_agents_cannot_use_the_name_of_a_hosted_one(shard: ShardClient) -> None:
    """Its workers decide about it."""
    host(shard, "w1", "ann")

    assert shard.run(calls.register_agent("ann", ANN)) == UpdateResult("hosted", 1)
    assert shard.run(calls.heartbeat_agent("ann")) == -1
    assert shard.run(calls.unregister_agent("ann")) == UpdateResult("hosted", 1)


def test_one_of_many_first_registrations_wins(engine: Engine, shard: ShardClient) -> None:
    """Version 0 means that the name is free."""
    profiles = [make_profile("ann", role=f"r{number}", ttl=60) for number in range(8)]

    with ThreadPoolExecutor(8) as pool:
        done = list(
            pool.map(
                lambda one: engine.run(calls.register_agent("ann", one, expected_version=0)),
                profiles,
            )
        )

    assert sorted(one.status for one in done) == ["conflict"] * 7 + ["ok"]
    assert events(shard) == [("agent-registered", "ann")]


def test_changes_by_version_lose_nothing(engine: Engine, shard: ShardClient) -> None:
    """Each of eight threads adds a word, and tries again after a conflict."""
    engine.run(calls.register_agent("ann", ANN))

    def add(number: int) -> None:
        status = "conflict"
        while status == "conflict":
            record = engine.run(calls.get_agents(live=False)).records["ann"]
            assert record is not None
            words = json.loads(record.overrides).get("interests", "")
            said = json.dumps({"interests": f"{words} w{number}"})
            change = calls.override_agent("ann", said, version=record.version, by="eve")
            status = engine.run(change).status

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, range(8)))

    view = read_directory(shard).get("ann")
    assert view is not None
    assert sorted(view.interests.split()) == [f"w{number}" for number in range(8)]
    assert view.version == 9


def test_workers_that_start_and_stop_at_once_are_counted_right(
    redis_url: str, shard: ShardClient
) -> None:
    """The two indexes of workers and agents agree after any race."""

    def live(number: int) -> None:
        worker = f"w{number}"
        with open_engine(redis_url, namespace=shard.engine.namespace) as engine:
            for _ in range(20):
                engine.run(calls.set_hosted_agents(worker, {"ann": ANN, f"own{number}": ANN}))
                engine.run(calls.clear_hosted_agents(worker))

    for number in range(4):
        send_heartbeat(shard, f"w{number}", "ann")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(live, range(4)))

    assert (
        shard.execute("ZCARD", shard.key("agent-workers"))
        == shard.execute("ZCARD", shard.key("worker-agents"))
        == 0
    )
    kinds = [kind for kind, subject in events(shard) if subject == "ann"]
    assert kinds == ["agent-registered", "agent-left"] * (len(kinds) // 2)


# -- stand-ins -------------------------------------------------------------------------------------


def test_a_stand_in_ends_when_the_agent_returns(shard: ShardClient) -> None:
    """Two agents must not read one mailbox."""
    host(shard, "w1", "ann")
    host(shard, "w2", "bob")
    shard.run(calls.clear_hosted_agents("w1"))
    shard.run(calls.set_stand_in("ann", "bob", set_by="eve"))
    stood = read_directory(shard).stand_ins()

    host(shard, "w1", "ann")

    assert (stood["ann"].by, stood["ann"].who) == ("bob", "eve")
    assert read_directory(shard).stand_ins() == {}
    assert [kind for kind, _ in events(shard)][3:] == [
        "stand-in",
        "agent-registered",
        "stand-in-ended",
    ]


def test_a_stand_in_starts_when_the_agent_is_offline_for_long_enough(shard: ShardClient) -> None:
    """The first of its list that is online; a restart is shorter than the delay."""
    host(shard, "w1", "ann")
    host(shard, "w2", "bob")
    shard.run(calls.override_agent("ann", '{"stand_ins":["eve","bob"]}', version=1, by="op"))
    shard.run(calls.clear_hosted_agents("w1"))

    early = shard.run(calls.expire_agents(7, after_s=60))
    late = shard.run(calls.expire_agents(7, after_s=0))

    assert (early, late) == ((0, 0), (0, 1))
    assert read_directory(shard).stand_ins()["ann"].by == "bob"


def test_stand_ins_form_no_circle(shard: ShardClient) -> None:
    """A message would be passed on for ever."""
    host(shard, "w1", "ann", "bob", "eve")
    shard.run(calls.set_stand_in("ann", "bob", set_by="op"))
    shard.run(calls.set_stand_in("bob", "eve", set_by="op"))

    assert shard.run(calls.set_stand_in("eve", "ann", set_by="op")) == "circle"
    assert shard.run(calls.set_stand_in("ann", "ann", set_by="op")) == "circle"
    assert shard.run(calls.set_stand_in("nobody", "ann", set_by="op")) == "unknown"
    assert shard.run(calls.set_stand_in("ann", "nobody", set_by="op")) == "nobody"


def test_a_deleted_agent_is_no_stand_in(shard: ShardClient) -> None:
    """Its entry is removed as well."""
    for name in ("ann", "bob"):
        shard.run(calls.register_agent(name, ANN))
    shard.run(calls.set_stand_in("ann", "bob", set_by="op"))
    directory = read_directory(shard)

    shard.run(calls.unregister_agent("bob", delete=True))
    read_directory(shard, directory)

    assert directory.stand_ins() == {}
    assert directory.get("bob") is None


# -- a directory -----------------------------------------------------------------------------------


def test_a_directory_reads_only_changes(shard: ShardClient) -> None:
    """One changed agent does not cost a thousand."""
    for number in range(20):
        shard.run(calls.register_agent(f"a{number}", ANN))
    directory = read_directory(shard)
    shard.run(calls.override_agent("a7", '{"weight":3.0}', version=1, by="op"))
    shard.run(calls.unregister_agent("a8", delete=True))

    news = shard.run(calls.get_agents(directory.revision, live=False))
    directory.apply(news, 0.0)

    assert set(news.records) == {"a7", "a8"}
    assert not news.complete
    changed = directory.get("a7")
    assert changed is not None
    assert (changed.weight, directory.get("a8")) == (3.0, None)
    assert shard.run(calls.get_agents(directory.revision, live=False)).records == {}


def test_a_directory_is_read_again_when_the_registry_was_lost(shard: ShardClient) -> None:
    """A Redis that lost its data is at an older revision."""
    shard.run(calls.register_agent("ann", ANN))
    directory = read_directory(shard)
    shard.execute("UNLINK", "-", *shard.keys_of_shard())

    read_directory(shard, directory)

    assert directory.names() == []


def test_an_invalid_entry_does_not_hide_others(shard: ShardClient) -> None:
    """It is left out."""
    shard.run(calls.register_agent("ann", ANN))
    for name, text in (("eve", "junk"), ("eva", "1 1 1 1 o\n[1]\n{}"), ("ev", "1 1 1 1 o\n{\n")):
        shard.execute("HSET", shard.key("agents"), name, text)
    shard.execute("HSET", shard.key("stand-ins"), "ann", "junk")
    shard.execute("HSET", shard.key("external-agents"), "eve", "junk")

    assert read_directory(shard).names() == ["ann"]
    with pytest.raises(UnrecognizedData):
        read_profile("eve", '{"role": 7}')


def test_agents_match_all_criteria(shard: ShardClient) -> None:
    """The least busy comes first."""
    send_heartbeat(shard, "w1", "ann", busy=4)
    send_heartbeat(shard, "w2", "bob", busy=1)
    ann = make_profile("ann", role="reader", capabilities={"http", "pdf"}, interests="News of rail")
    bob = make_profile("bob", role="reader", capabilities={"http"}, tasks=["read"])
    shard.run(calls.set_hosted_agents("w1", {"ann": ann}))
    shard.run(calls.set_hosted_agents("w2", {"bob": bob}))
    shard.run(calls.register_agent("eve", make_profile("eve", role="writer", zone="mars", ttl=60)))
    directory = read_directory(shard)

    def names(**given: object) -> list[str]:
        return [view.name for view in directory.find(AgentQuery(**given))]  # type: ignore[arg-type]

    assert names() == ["eve", "bob", "ann"]
    assert names(role="reader") == ["bob", "ann"]
    assert names(capabilities=frozenset({"http", "pdf"})) == ["ann"]
    assert names(task="read") == ["bob"]
    assert names(zone="rack-1") == ["bob", "ann"]
    assert names(zone="mars") == ["eve"]
    assert names(text="rail news reader") == ["ann", "bob"]
    assert names(max_load=0.5) == ["eve", "bob"]
    assert names(states=frozenset({"external"})) == ["eve"]
    assert [view.name for view in directory.find(AgentQuery(role="reader"), 1)] == ["bob"]


def test_a_draining_worker_hosts_nobody(shard: ShardClient) -> None:
    """It finishes its tasks, and accepts no new ones."""
    host(shard, "w1", "ann")
    send_heartbeat(shard, "w1", "ann", state="draining")

    assert state(shard, "ann") == "offline"


def test_agents_are_found_before_they_are_registered(shard: ShardClient) -> None:
    """A worker's heartbeat may arrive before its registration."""
    send_heartbeat(shard, "w1", "old")

    view = read_directory(shard).get("old")

    assert view is not None
    assert (view.state, view.role, view.tasks, view.version) == (
        "hosted",
        "reader",
        frozenset({"read"}),
        0,
    )


def test_a_hosted_agent_takes_no_heartbeats_until_its_worker_is_gone(
    client: Client, shard: ShardClient
) -> None:
    """Then it can be registered from outside, which is a new version of the same profile."""
    host(shard, "w1", "ann")
    with pytest.raises(Refused, match="hosted by workers"):
        client.agents.heartbeat("ann")

    shard.execute("DEL", shard.key("worker:w1"))

    assert shard.run(calls.register_agent("ann", ANN, expected_version=0)) == ("conflict", 1)
    assert shard.run(calls.register_agent("ann", ANN)) == ("ok", 2)


def test_an_agent_stays_online_when_one_of_its_workers_has_crashed(shard: ShardClient) -> None:
    """It does not count as one that has gone offline."""
    host(shard, "w1", "ann")
    host(shard, "w2", "ann")
    shard.execute("DEL", shard.key("worker:w1"))

    assert shard.run(calls.expire_agents(1)) == (0, 0)


def test_a_full_registry_takes_no_new_agent(shard: ShardClient) -> None:
    """The last place can be taken, and its agent can still change."""
    others = [word for number in range(9999) for word in (number, "")]
    shard.execute("HSET", shard.key("agents"), *others)

    statuses = [shard.run(calls.register_agent(name, ANN)).status for name in ("a", "b", "a")]

    assert statuses == ["ok", "full", "ok"]
    assert shard.run(calls.set_hosted_agents("w1", {"b": ANN})) == -1


@pytest.mark.parametrize(
    "record",
    [
        "nonsense",
        '1 1 1 1 {kind}\n"stand_ins"\n{{}}',
        '1 1 1 1 {kind}\n{{"stand_ins":7}}\n{{}}',
        '1 1 1 1 {kind}\n{{"stand_ins":[{{}}]}}\n{{}}',
    ],
    ids=["record", "profile", "list", "name"],
)
def test_a_damaged_agent_does_not_keep_others_from_their_stand_ins(
    shard: ShardClient, record: str
) -> None:
    """The leader looks at all of them in one call."""
    shard.run(calls.register_agent("ann", ANN))
    shard.run(calls.register_agent("bob", make_profile("bob", stand_ins=["ann"], ttl=60)))
    shard.run(calls.unregister_agent("bob"))
    shard.execute("HSET", shard.key("agents"), "eve", record.format(kind=AGENT_KIND.EXTERNAL))
    shard.execute("HSET", shard.key("offline-agents"), "eve", 1)

    assert shard.run(calls.expire_agents(1, after_s=0)) == (0, 1)


def test_a_named_stand_in_that_would_form_a_circle_is_passed_over(shard: ShardClient) -> None:
    """The next one is chosen."""
    shard.run(calls.register_agent("ann", make_profile("ann", stand_ins=["bob", "eve"], ttl=60)))
    for name in ("bob", "eve"):
        shard.run(calls.register_agent(name, ANN))
    shard.run(calls.unregister_agent("ann"))
    shard.run(calls.set_stand_in("bob", "ann", set_by="ada"))

    shard.run(calls.expire_agents(1, after_s=0))

    assert read_directory(shard).stand_ins()["ann"].by == "eve"


def test_a_deleted_agent_cannot_be_overridden(shard: ShardClient) -> None:
    """It may be deleted between the read and the change."""
    assert shard.run(calls.override_agent("ann", "{}", version=1, by="ada")) == ("unknown", 0)


def test_a_name_that_was_freed_can_be_reserved_by_another_client(shard: ShardClient) -> None:
    """It need not wait for the reservation to expire."""
    shard.run(calls.reserve_name("ann", "first", 600))
    shard.run(calls.reserve_name("ann", "first", 0))

    assert shard.run(calls.reserve_name("ann", "second", 600)) == ""


def test_a_directory_applies_each_part_of_a_change_and_keeps_the_rest(shard: ShardClient) -> None:
    """A reply that comes late is ignored, unless it has the whole registry."""
    shard.run(calls.register_agent("ann", ANN))
    whole = shard.run(calls.get_agents())
    nothing = replace(whole, complete=False, records={}, external=None, offline_since=None)
    nothing = replace(nothing, infos=None)
    directory = Directory()

    def ann_after(delta: calls.RegistryDelta, **changes: Any) -> tuple[str, int] | None:
        directory.apply(replace(delta, **changes), 0.0)
        view = directory.get("ann")
        return None if view is None else (view.state, view.offline_since_ms)

    assert ann_after(whole) == ("external", 0)
    assert ann_after(nothing, revision=whole.revision - 1, records={"ann": None}) == ("external", 0)
    assert ann_after(nothing, offline_since={"ann": 5}) == ("external", 0)
    assert ann_after(nothing, now_ms=whole.now_ms + 60_000) == ("offline", 5)
    assert ann_after(nothing, revision=whole.revision + 1, records={"ann": None}) is None
    assert ann_after(whole) == ("external", 0)


def test_an_agent_has_all_its_workers_even_if_their_infos_are_damaged(shard: ShardClient) -> None:
    """What is not text or a number is left out."""
    for worker in ("w1", "w2"):
        info = {"worker": worker, "agents": [{"name": "ann", "role": 7, "tasks": [7, "read"]}]}
        shard.heartbeat(worker=worker, info=json.dumps(info).encode())

    view = read_directory(shard).get("ann")

    assert view is not None
    assert (view.workers, view.role, view.load) == (("w1", "w2"), "", 0)
    assert view.tasks == {"read"}


def test_a_ping_counts_the_children_that_have_the_agent_and_names_the_silent(
    shard: ShardClient,
) -> None:
    """Replies that are not valid, or from workers that were not asked, are ignored."""
    for worker in ("w1", "w2"):
        host(shard, worker, "ann")
    ping = PingRound()
    ping.add_worker("w1", 0)
    replies: list[dict[str, Any]] = [
        {"children": [0, 1, 2, "three"]},
        {"child": 0, "agents": ["ann"]},
        {"child": 1, "agents": ["bob"]},
        {"child": 2, "agents": None},
        {"child": "two", "agents": ["ann"]},
        {"worker": "w2", "children": []},
    ]
    for reply in replies:
        ping.add_reply({"worker": "w1"} | reply, 1)

    (result,) = ping.result(read_directory(shard).find(AgentQuery()))

    assert (result.replies, result.silent, result.ok) == (1, ("w1/2", "w2"), False)

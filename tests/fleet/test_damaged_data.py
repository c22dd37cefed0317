"""Fuzzes the readers of stored data: commands, a worker's calls, and the leader's services.

A real fleet fills a Redis. Then each stored value is damaged in turn, and all readers that touch
its key run. A reader of one record may refuse it with a clear error; a reader of many must go on.
`FUZZ_ROUNDS=30 FUZZ_SEED=7` searches longer, and elsewhere.
"""

from __future__ import annotations

import asyncio
import os
import re
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import click
import pytest
from click.testing import CliRunner
from redis import Redis

from coordq import Client, Flow, connect
from coordq.engine.async_engine import open_async_engine
from coordq.errors import AgentNotFound, CoordqError, UnrecognizedData, is_error
from coordq.fleet.supervisor.calls import get_leader_reports
from coordq.fleet.supervisor.election_mode import report_majority
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.spawner_registry import register_spawner
from coordq.fleet.supervisor.stored_settings import StoredSettings, copy_overrides, copy_settings
from coordq.fleet.supervisor.supervisor import services
from coordq.interfaces.cli.root import cli
from coordq.work.tasks.calls.claim import ClaimRequest, claim
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests import linked_data
from tests.coordination.consensus.fleet.binding import confirmation, expire_leader
from tests.damage import StoredValue, damaged, stored_members, stored_values
from tests.forms import FULL
from tests.waiting import wait_until
from tests.work.tasks.shards.sharded_namespace import SHARDS, ShardedNamespace

pytestmark = pytest.mark.long


ROUNDS = int(os.environ.get("FUZZ_ROUNDS", "1"))
STRIDE = 1 if FULL or ROUNDS > 1 else 3
"""The short form does every third damage to the values of a fleet."""
SEED = os.environ.get("FUZZ_SEED", "0")
LISTS = (
    "list, dead-letter list, task events, queue list, fleet workers list, fleet status, "
    "doctor, queue audit, schedule list, flow list, queue limit list, queue tenant list, "
    "agent list, agent stats, fleet breaker list, bus list, bus groups, bus dead-letter list"
)
NOT_RECORDS = re.compile(rb":(schema|meta|epoch)$")
"""They describe the whole namespace: nothing may go on when they are damaged."""
RECORDS = re.compile(rb"}:(t|p|worker|supervisor|schedule|flow|breaker|bus:session|report):[^:]+$")
COPY_DATABASE = """
redis.call('SELECT', ARGV[2]) redis.call('FLUSHDB') redis.call('SELECT', ARGV[1])
for _, key in ipairs(redis.call('KEYS', '*')) do
  redis.call('PERSIST', key) redis.call('COPY', key, key, 'DB', ARGV[2])
end
"""


def store_work(client: Client) -> list[str]:
    """Stores tasks, a flow and what belongs to them. Returns the commands that show single ones."""
    client.limits.set("api", rate="100/s", concurrency=10)
    client.queues.set("default", max_backlog=1000)
    client.fleet.set_expected_size(1)
    spawner = {"name": "f", "instance": "i", "groups": [{"name": "g", "workers": [{"pid": 1}]}]}
    client.engine.run(register_spawner("f", spawner, instance="i", ttl_ms=600_000))
    client.tenants.set_weight("acme", 2)
    done = client.tasks.enqueue("talkative", {"lines": 1}, limits=("api",))
    done.result(60)
    failed = client.tasks.enqueue("blocking", {"path": "/no/such/folder"}, max_attempts=1)
    wait_until(lambda: failed.describe().state.ended, what="a dead letter")
    options: Any = {"expires": 9000, "result_ttl": 900, "cost": 2, "headers": {"a": "b"}}
    ready = client.tasks.enqueue("idle", {"n": 1}, tenant="acme", limits=("api",), **options)
    large = client.tasks.enqueue("idle", {"text": "x" * 20_000}, priority="high", unique="u")
    client.tasks.enqueue("idle", delay=9000, total_timeout=99_000)
    client.schedules.add("often", "idle", every=3600)
    client.schedules.trigger("often")
    flow = Flow("report")
    first = flow.task("idle")
    flow.branch(first, ("score > 1", flow.task("other")), otherwise=flow.task("other"))
    flow.approval("ship", "Ship it?", after=[flow.task("idle", {"n": first}), first])
    flow_id = client.flows.run(flow).id
    return [
        *(f"{verb} {task.id}" for verb in ("show", "why") for task in (done, failed, ready, large)),
        *(f"task logs {done.id}", f"flow show {flow_id}"),
        *("schedule show often", "queue limit show api"),
    ]


def store_agents(client: Client) -> list[str]:
    """Stores agents and what passes between them. Returns the commands that show single ones."""
    for name in ("ann", "bob"):
        client.agents.register(name, role="expert", ttl=3600, load=0.2)
    client.agents.register("eve", ttl=3600, stand_ins=["bob"])
    client.agents.unregister("eve")
    client.agents.set_stand_in("ann", "bob")
    client.topology.set("star", ["ann", "bob"])
    client.breakers.set("model", failures=2)
    client.breakers.open("model", reason="test")
    session = client.sessions.open("plan", agent="ann")
    client.sessions.get(session.id, agent="bob").join()
    session.say("hello")
    with client.bus.subscribe("news", group="readers") as news:
        client.bus.publish("news", {"n": 1}, sender="ann")
        news.receive_many(1, 60)[0].reject("no")
    client.bus.publish("news", {"n": 2}, sender="ann")
    return [
        "bus show news",
        "agent show ann",
        "fleet breaker show model",
        "fleet topology show",
    ]


def run_command(url: str, namespace: str, command: str, *, may_refuse: bool) -> None:
    words = ["--url", url, "--namespace", namespace, *command.split()]
    try:
        with CliRunner().isolation():
            click.Group.main(cli, words, standalone_mode=False)  # which lets errors through
    except SystemExit:
        return  # doctor or audit has found the damage
    except CoordqError as error:
        if not may_refuse or is_error(error, "script-error"):
            raise


def work(client: Client) -> None:
    for nonce in "12":
        request = ClaimRequest("w/0.0:a", nonce, 10, "default", " idle ")
        claims = client.engine.run(claim(0, request)).claims
        client.engine.run(
            finish(0, [TaskOutcome("succeeded", c.id, c.fence, b"1") for c in claims])
        )


def register_and_list(client: Client) -> None:
    with suppress(AgentNotFound):  # a damaged override hides its own agent
        client.agents.register("ann")
    client.agents.list()


def receive(client: Client) -> None:
    with client.bus.subscribe("news", group="readers") as news:
        news.receive_many(10, 0.02)


def read_sessions(client: Client) -> None:
    for view in client.sessions.list():
        try:
            client.sessions.get(view.id).transcript()
        except CoordqError as error:  # a reader of one session may refuse it
            if is_error(error, "script-error"):
                raise


async def lead(url: str, namespace: str) -> None:
    async with await open_async_engine(url, namespace=namespace) as engine:
        term = LeadershipTerm(engine, name="leader", epoch=2**52)
        for service in services(SupervisorSettings(url=url, namespace=namespace)):
            service.reset(term)
            for one_round in service.loops(term):
                try:
                    await one_round()
                except UnrecognizedData as error:
                    if "The topology" not in str(error):  # its service has no other record
                        raise


def commands_of(redis: Any, reader: Callable[[], object]) -> bytes:
    """All commands that Redis runs for a reader, also those of scripts."""
    with redis.monitor() as monitor:
        reader()
        redis.echo("the-end")
        lines = [b""]
        while b"the-end" not in lines[-1]:
            lines.append(monitor.connection.read_response())
    return b"".join(lines)


def random_for(value: StoredValue, number: int) -> Random:
    """Seeded by the value's place without ids and times, so that each run does the same damage."""
    place = re.sub(r"[\w.-]*\d[\w.-]*", "", repr(value.before))
    return Random(f"{SEED} {place} {value.text.count(b' ')} {number}")


def damages(redis: Any, keys: list[bytes]) -> list[tuple[Any, ...]]:
    """Commands that damage one value each, or give a record's key another type."""
    redis.eval(COPY_DATABASE, 0, 1, 0)
    a_set = redis.pipeline().sadd("a-set", "x").dump("a-set").execute()[1]
    return [("RESTORE", key, 0, a_set, "REPLACE") for key in keys if RECORDS.search(key)] + [
        (*value.before, damaged(value.text, random_for(value, number)), *value.after)
        for key in keys
        for value in stored_values(redis, key)
        for number in range(ROUNDS * min(6, 1 + len(value.text) // 40))
    ]


def origin_of(error: BaseException) -> str:
    if is_error(error, "script-error") or "WRONGTYPE" in str(error):
        return re.sub(r"\w{40}", "", str(error))[:200]
    frames = traceback.extract_tb((error.__cause__ or error).__traceback__)
    ours = [one for one in frames if "/coordq/" in one.filename][-3:]
    return " > ".join(f"{one.filename.rpartition('/coordq/')[2]}:{one.lineno}" for one in ours)


def find_faults(
    redis: Any, readers: dict[str, Callable[[], object]], commands: list[tuple[Any, ...]]
) -> str:
    """Does each damage to a copy of database 1, and runs the readers that touch its key."""
    faults: dict[str, str] = {}
    restore = partial(redis.eval, COPY_DATABASE, 0, 1, 0)
    restore()
    touched = {name: commands_of(redis, reader) for name, reader in readers.items()}
    for damage in commands:
        restore()
        redis.execute_command(*damage)
        for name in (name for name in readers if damage[1] + b'"' in touched[name]):
            try:
                readers[name]()
            except Exception as error:  # noqa: BLE001 - all are reported together
                words = " ".join(repr(word).rpartition("}:")[2][:60] for word in damage)
                faults.setdefault(origin_of(error), f"{name}: {error!r:.80} after {words}")
    return "\n".join(f"{origin}\n    {fault}" for origin, fault in faults.items())


@pytest.mark.timeout(600 * ROUNDS)
def test_every_reader_survives_every_damaged_value(
    new_server: Any, new_worker: Any, new_supervisor: Any, namespace: str
) -> None:
    """One record that a reader cannot digest would blind or stop everybody."""
    url = new_server().url
    redis: Any = Redis.from_url(url, protocol=2)
    with redis, connect(url, namespace=namespace) as client:
        fleet = [new_worker(url, processes=1, lease_s=600), new_supervisor(url)]
        singles = store_work(client) + store_agents(client)
        wait_until(lambda: client.engine.run(get_leader_reports()), what="the leader's reports")
        members = f"cq:{{{namespace}.0}}:members"
        wait_until(lambda: b"health" in b"".join(redis.hvals(members)), what="a member")
        redis.eval(COPY_DATABASE, 0, 0, 1)
        for process in fleet:
            process.__exit__(None, None, None)
        restore = partial(redis.eval, COPY_DATABASE, 0, 1, 0)
        readers: dict[str, Callable[[], object]] = {
            command: partial(run_command, url, namespace, command, may_refuse=command in singles)
            for command in (*LISTS.split(", "), *singles)
        }
        readers["work"], readers["receive"] = partial(work, client), partial(receive, client)
        readers["sessions"] = partial(read_sessions, client)
        readers["topology history"] = client.topology.history
        readers["lead"] = lambda: asyncio.run(lead(url, namespace))
        restore()
        keys = [key for key in sorted(redis.keys()) if not NOT_RECORDS.search(key)]
        faults = find_faults(redis, readers, damages(redis, keys)[::STRIDE])

    assert len(keys) > 50
    assert not faults, faults


@pytest.mark.timeout(600 * ROUNDS)
def test_every_reader_survives_a_damaged_store_binding(new_server: Any, namespace: str) -> None:
    """What Redis keeps for a consensus store; above all, the way back to lease mode stays open."""
    url = new_server().url
    redis: Any = Redis.from_url(url, protocol=2)
    with redis, connect(url, namespace=namespace) as client:
        stored = StoredSettings(overrides={"ann": '{"weight":2}'})
        no_majority = partial(client.engine.run, report_majority(0, "s", reached=False, by="w"))
        client.engine.run(confirmation(client, 1))
        client.engine.run(copy_settings("s", 1, stored))
        client.engine.run(copy_overrides(1, stored, ["ann"], last=True))
        expire_leader(client)
        no_majority()
        redis.eval(COPY_DATABASE, 0, 0, 1)
        readers: dict[str, Callable[[], object]] = {
            "no majority": no_majority,
            "status": partial(run_command, url, namespace, "fleet status", may_refuse=False),
            "majority": partial(client.engine.run, report_majority(0, "s", reached=True, by="w")),
            "agents": partial(register_and_list, client),
            "lease mode": client.fleet.use_lease_mode,
        }
        kinds = ("store-binding", "agent-overrides", "read-only", "epoch", "epoch-server")
        keys = [redis.keys(f"*}}:{kind}")[0] for kind in kinds]
        faults = find_faults(redis, readers, damages(redis, keys))

    assert not faults, faults


@pytest.mark.timeout(600 * ROUNDS)
def test_every_reader_survives_damaged_links(new_server: Any, namespace: str) -> None:
    """What links tasks, shards and listeners is short-lived, so it is stored step by step."""
    server = new_server()
    redis: Any = Redis.from_url(server.url, protocol=2)
    with redis, connect(f"{server.url}?shards={SHARDS}", namespace=namespace) as client:
        readers = linked_data.store(ShardedNamespace(client))
        redis.eval(COPY_DATABASE, 0, 0, 1)
        stored = {kind: sorted(redis.keys(f"*}}:{kind}")) for kind in linked_data.KINDS}
        keys = [key for found in stored.values() for key in found[: 2 * ROUNDS]]
        members = [
            (*value.before, damaged(value.text, random_for(value, number)))
            for key in keys
            for value in stored_members(redis, key)
            for number in range(ROUNDS)
        ]
        faults = find_faults(redis, readers, damages(redis, keys) + members)

    assert not faults, faults
    assert [kind for kind, found in stored.items() if not found] == []

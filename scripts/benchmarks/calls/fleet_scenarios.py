"""Scenarios of supervisors, agents, the bus, the coordination features and the integrations."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import coordq
from benchmarks.calls.world import HOUR_S, World, scenario, together, with_values
from coordq.coordination.consensus.model import Register, RegisterWrite
from coordq.coordination.memory import calls as memory_calls
from coordq.coordination.memory.model import StoredEntry
from coordq.coordination.memory.tiers import calls as tiers
from coordq.coordination.memory.work_history.recorder_settings import forget_summary
from coordq.coordination.plans import calls as plan_calls
from coordq.engine.call import Call
from coordq.fleet.bus.calls import listener_registry, publish, question_cycle, receive
from coordq.fleet.bus.calls.consumer_group import new_group, unsubscribe
from coordq.fleet.bus.model import encode_message
from coordq.fleet.bus.sessions.calls import PEOPLE_MAX
from coordq.fleet.supervisor import calls, election_mode, spawner_registry, stored_settings
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.membership import member_list
from coordq.fleet.supervisor.services.auditor import Auditor
from coordq.fleet.supervisor.services.metrics import ServiceStats
from coordq.fleet.supervisor.services.worker_monitor import CHANGES_PAGE
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.supervisor import services
from coordq.integrations.rq import calls as rq
from coordq.testing import InProcessWorker
from coordq.work.tasks.task_builder import TaskBuilder
from coordq.work.worker.remote_commands import reply_to_command

ROUNDS_MAX = 10


@with_values
async def leader(w: World) -> None:
    """Each service of the leader but the audit, with due tasks, lost claims and stuck flows."""
    await w.claim(f"{w.name}/0.0:a", lease_ms=1)
    await w.client.tasks.enqueue_many(w.items(), queue=w.name, delay=0.001)
    await w.client.memory.prefer_better_agents()
    won = await w.run(calls.acquire_leadership(calls.LeaderCandidate("leader", HOUR_S * 1000)))
    term = LeadershipTerm(w.client.engine, name="leader", epoch=won.leader.epoch)
    await w.run(calls.publish_epoch(0, term.epoch))
    beats = {f"member-{at}": 0 for at in range(CHANGES_PAGE - 1)} | {w.name: 0}
    await w.run(member_list.forget_on_shard(0, term.epoch, beats))
    duties = services(SupervisorSettings(stuck_after_s=0.001))
    for service in (*duties, ServiceStats(duties)):
        service.reset(term)
        for one_round in () if isinstance(service, Auditor) else service.loops(term):
            for _ in range(ROUNDS_MAX):
                if await one_round() > 0.5:
                    break
    await w.client.fleet.status()
    await w.client.fleet.set_expected_size(None)
    await w.run(member_list.forget_worker(0, w.name, 0))
    await w.run(calls.release_leadership("leader"))
    await w.client.memory.prefer_better_agents(0)
    await w.client.tasks.cancel_many(queue=w.name)


@scenario
async def consensus_election(w: World) -> None:
    """What a supervisor and a spawner send, without their consensus store and processes."""
    me = calls.LeaderCandidate("leader", HOUR_S * 1000)
    known = await w.run(election_mode.register_candidate(0, me))
    store: Any = {"server": known.server, "store_id": "store", "url": "etcd://host"}
    await w.run(election_mode.confirm_leader(0, me, epoch=known.epoch + 1, **store))
    await w.run(election_mode.report_majority(0, "store", reached=True, by="leader"))
    names = [f"member-{at}" for at in range(stored_settings.OVERRIDES_PAGE)]
    settings = stored_settings.StoredSettings(overrides=dict.fromkeys(names, '{"weight":2}'))
    version = (await w.run(election_mode.get_binding())).copying + 1
    await w.run(stored_settings.copy_settings("store", version, settings))
    await w.run(stored_settings.copy_overrides(version, settings, names, last=True))
    await w.run(calls.release_leadership("leader"))
    await w.client.fleet.use_lease_mode()
    await w.run(spawner_registry.register_spawner(w.name, {"instance": "first"}, instance="first"))
    await w.run(spawner_registry.list_spawners())
    await w.run(spawner_registry.send_spawner_command(w.name, {"id": w.name}))
    await w.run(reply_to_command(w.name, {}))
    await w.run(spawner_registry.unregister_spawner(w.name, instance="first"))


@scenario
async def agents(w: World) -> None:
    """The registry, the topology and the circuit breakers of a large fleet."""
    await w.client.agents.register(w.name, persona={"about": "x" * 16_000}, interests="x" * 4000)
    await w.client.agents.heartbeat(w.name)
    await w.client.agents.update(w.name, weight=2)
    await w.client.agents.set_stand_in(w.name, "bench")
    names = [one.name for one in await w.client.agents.list()]
    await w.client.topology.set("mesh", names)
    await w.client.topology.get()
    await w.client.topology.history()
    await w.client.topology.clear()
    await w.client.agents.unregister(w.name)
    await w.client.breakers.set(w.name, failures=10)
    await w.client.breakers.call(w.name, lambda: asyncio.sleep(0))
    await w.client.breakers.reset(w.name)
    await w.client.breakers.list()


@with_values
async def messages(w: World) -> None:
    """Batches of messages for one group: received, rejected, requeued and deleted."""
    bus = w.client.bus
    await bus.set_channel_capacity(f"{w.name}.*", max_entries=100_000, max_bytes=2**30)
    async with bus.subscribe(f"{w.name}.*", group=w.name, prefetch=500) as inbox:
        await bus.publish_many([(f"{w.name}.{at}", w.value()) for at in w.batch])
        await inbox.ack_many(await inbox.receive_many(500))
        await bus.publish_many([(f"{w.name}.one", w.value()) for _ in w.batch])
        sent = await bus.publish(f"{w.name}.one", w.value())
        await bus.delivery(sent.id)
        held = await inbox.receive_many(500)
        await held[0].extend_visibility()
        await w.run(receive.start_deliveries(0, w.name, [one.entry.given for one in held]))
        await w.run(receive.extend_consumer(0, w.name, keep_s=60))
        await together(one.reject("wrong") for one in held)
    dead = [one.id for one in await bus.dead_letters.list(group=w.name, limit=1000)]
    await bus.dead_letters.requeue(*dead[::2])
    await bus.dead_letters.purge(*dead[1::2])
    await bus.delete_group(w.name)


@scenario
async def topics(w: World) -> None:
    """Topics that all groups read, that none reads, and the lists of groups and channels."""
    bus, some = w.client.bus, w.batch[: len(w.batch) // 20]
    await bus.publish_many([(f"orders.{w.name}-{at}", at) for at in some])
    await bus.publish_many([(f"unread.{w.name}-{at}", at) for at in w.batch])
    await bus.add_group(new_group(w.name, *(f"*.{w.name}-{at}" for at in range(64))))
    sent = await bus.publish(f"orders.{w.name}-0", 0)
    await bus.delivery(sent.id)
    await bus.delete_group(w.name)
    await bus.groups()
    await bus.channels(limit=1000)
    await bus.channel_capacities()
    async with bus.subscribe(f"{w.name}.*", group=w.name, order="causal") as inbox:
        await bus.publish(f"{w.name}.causal", 0, causal=coordq.CausalContext())
        await inbox.ack_many(await inbox.receive_many())
    await bus.delete_group(w.name)


@scenario
async def full_topic(w: World) -> None:
    """A full channel that all groups read: a message is refused, one is shed, and is requeued."""
    bus, topic = w.client.bus, f"orders.{w.name}"
    await bus.add_group(new_group(w.name, topic))
    await bus.set_channel_capacity(topic, max_entries=1, max_bytes=2**20)
    await bus.publish(topic, 0, priority="low")
    await w.run(publish.publish(0, [encode_message(topic, 1)], mode="reject", nonce=f"r{w.name}"))
    await w.run(publish.publish(0, [encode_message(topic, 2)], mode="shed", nonce=f"s{w.name}"))
    await bus.dead_letters.requeue((await bus.dead_letters.list(limit=1))[0].id)
    await w.run(unsubscribe(0, w.name))


@scenario
async def many_groups(w: World) -> None:
    """One worker reads many groups, which all get one message."""
    names = [f"@{w.name}-{at}" for at in w.batch]
    await together(w.client.bus.add_group(new_group(one, f"{w.name}.*")) for one in names)
    await w.client.bus.publish(f"{w.name}.all", 0)
    limits, left = {one: {"route": 10} for one in names}, len(names)
    held: Sequence[receive.ReceivedEntry] = ()
    while left or held:
        options: Any = {"listener_limits": limits, "settlements": receive.settle_all("a", held)}
        call = receive.ack_and_receive(0, w.name, names, limit=500, nonce=str(left), **options)
        held = (await w.run(call)).entries
        left -= len(held)
    await together(w.run(unsubscribe(0, one)) for one in names)


@with_values
async def listeners(w: World) -> None:
    """Questions to a listener, and what listeners send only when they wait or run for long."""
    listener = coordq.Agent(w.name)

    @listener.on(concurrency=1000)
    async def answer(body: Any) -> Any:
        return body

    async with InProcessWorker(w.client, listener, concurrency=1000):
        await together(w.client.bus.ask(w.name, w.value(), timeout=600) for _ in w.batch)
    groups = [new_group(f"group-{at}") for at in range(min(100, w.sizes.groups))]
    versions = [listener_registry.group_version(one, []) for one in groups]
    await w.run(listener_registry.renew_listeners(0, w.name, versions))
    await w.run(listener_registry.get_listeners(0, f"@{w.name}"))
    await w.run(publish.expire_nonces(0, [coordq.new_id() for _ in w.batch[:500]]))
    await w.run(publish.find_channel_cycle(w.name, "orders.created"))
    wait = question_cycle.QuestionWait(w.name, w.name, w.name, "ask", ["bench"])
    await w.run(question_cycle.find_question_cycle(wait, [question_cycle.HeldResource(w.name)]))


@with_values
async def sessions(w: World) -> None:
    """A session with many participants and turns."""
    people = [f"guest-{at}" for at in w.batch[: PEOPLE_MAX - 1]]
    await together(w.client.bus.add_group(new_group(f"@{one}")) for one in people)
    limits: Any = {"max_participants": PEOPLE_MAX, "max_bytes": 2**30, "max_turns": 100_000}
    session = await w.client.sessions.open(participants=people[1:], agent=w.name, **limits)
    await session.invite(people[0])
    for _ in w.batch[:100]:
        await session.say(w.value())
    await session.transcript()
    await w.client.sessions.list(limit=1000)
    await session.close()
    await together(w.run(unsubscribe(0, f"@{one}")) for one in people)


@with_values
async def memory(w: World) -> None:
    """Entries of the memory, and what a cold store and an embedder would have done with them."""
    api, scope = w.client.memory.using(embedder="none"), f"team:{w.name}"
    await api.set_rule(w.name)
    added = [await api.add(f"lesson {w.value()}", scope=scope) for _ in w.batch[: tiers.BATCH]]
    await api.search("lesson learned", limit=1000)
    await api.stats()
    lines = [one async for one in api.export(scope)]
    await api.import_(lines)
    entries = [await api.get(one.id) for one in added]
    await w.run(memory_calls.set_vectors("model", {one.id: bytes(1536) for one in entries}))
    await w.run(tiers.bind_store("", "another", "", ""))
    await w.run(tiers.merge("", *entries[:2]))
    await w.run(tiers.promote("", StoredEntry(entries[2])))
    await api.forget(entries[3].id)
    await w.run(tiers.move("", (await w.run(tiers.tier_status())).identity, "drop", entries))
    await w.run(tiers.restore("", 0, "", entries))
    await w.run(forget_summary(coordq.new_id(), None))
    await api.forget_scope(scope)
    await api.delete_rule(w.name)


@with_values
async def plans(w: World) -> None:
    """A shared plan whose items are edited, started and saved in the memory."""
    async with await w.client.plans.open(w.name, me="planner") as plan:
        for one in w.batch:
            plan.add(f"item-{one}", title=str(one), description=w.value(200_000))
        plan.add("task", task="echo", options={"queue": w.name})
        plan.add("flow", flow={"name": "one", "tasks": {"only": {"task": "other"}}})
        await plan.sync()
        await plan.trim()
        await plan.start("task")
        await plan.start("flow")
        await plan.refresh()
        await plan.detach("task")
    at = plan_calls.PlanCursor(w.name, 0)
    at = (await w.run(plan_calls.exchange(at))).cursor
    await w.run(plan_calls.add_conflicts(at, [(str(one), "{}") for one in w.batch[:100]]))
    await w.run(plan_calls.compare_digest(at, "digest", "planner"))
    await w.client.memory.snapshot_plan(w.name)
    await w.client.plans.list()
    await w.client.plans.delete(w.name)


@with_values
async def integrations(w: World) -> None:
    """The scripts of RQ, A2A, consensus and verdicts, without the packages that these need."""
    queue = rq.RQQueueKeys(rq.task_spec(w.name, attempts=1), w.name, f"rq:{w.name}", "rq:started")
    fields = {b"data": w.value().encode()}
    await w.client.engine.execute(0, "RPUSH", queue.list, "first", *w.batch, "last")
    for job in ("first", "last"):
        await w.client.engine.execute(0, "HSET", f"rq:job:{job}", "data", fields[b"data"])
    keys: Any = {"job_prefix": "rq:job:", "suspended_key": "rq:suspended"}
    got = await w.run(rq.claim_job(w.name, [queue], claimant="rq", lease_ms=60_000, **keys))
    assert got.claim is not None
    await w.run(rq.renew_started("rq:job:", queue.started))
    await w.run(rq.finish_job(got.claim, b"s1"))
    last = rq.StoredRQJob(b"last", queue.list, None, "-", fields, (b"rq:job:last", *[b"-"] * 3))
    await w.run(rq.move_job(last, TaskBuilder(1).build("other", {"value": w.value()}, {})))
    for at in w.batch[:200]:
        await w.run(Call("a2a/reserve_task", 0, (w.name, f"{w.name}{at}", w.name, at, 60_000), id))
    await w.run(Call("a2a/send_input", 0, (w.name, w.name, "input", "{}", 60_000), id))
    await w.run(Call("a2a/list_tasks", 0, (w.name, 0), id))
    register = RegisterWrite(w.value().encode(), 0, bytes(8)).apply(Register.decode(b"", key=""))
    await w.run(Call("consensus/compare_and_set", 0, (0, w.name, 0, register.encode()), id))
    await w.run(Call("consensus/read_register", 0, (0, w.name, 0), id))
    counts = " ".join(f"judge-{at // 4} counter-{at % 4} 1" for at in range(256))
    await w.run(Call("verdicts/record", 0, (w.name, w.name, "[]", counts, 60, "decided"), id))

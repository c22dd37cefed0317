"""Scenarios of supervisors, agents, the bus, the coordination features and the integrations."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import coordq
from benchmarks.calls.scenarios import HOUR_S, ScenarioRun, run_concurrently, scenario, with_values
from coordq.coordination.consensus.model import Register, RegisterWrite
from coordq.coordination.memory import calls as memory_calls
from coordq.coordination.memory.model import StoredEntry
from coordq.coordination.memory.tiers import calls as tiers
from coordq.coordination.memory.work_history.recorder_settings import forget_summary
from coordq.coordination.plans import calls as plan_calls
from coordq.coordination.plans.tasks.calls import count_changes
from coordq.coordination.plans.tasks.calls import finish as finish_plan
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.fleet.agents.calls import reserve_name
from coordq.fleet.bus.calls import listener_registry, publish, receive
from coordq.fleet.bus.calls.consumer_group import new_group, unsubscribe
from coordq.fleet.bus.model import encode_message
from coordq.fleet.bus.owners import adopt
from coordq.fleet.bus.sessions.calls import PARTICIPANTS_MAX, watch
from coordq.fleet.demand.calls import count_messages
from coordq.fleet.demand.reader import read_demand
from coordq.fleet.supervisor import calls, election_mode, spawner_registry, stored_settings
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.membership import member_list
from coordq.fleet.supervisor.services.auditor import Auditor
from coordq.fleet.supervisor.services.worker_monitor import CHANGES_PAGE
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.supervisor import services
from coordq.integrations.rq import calls as rq
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls import question_cycle
from coordq.work.tasks.queues.stats import read_queues
from coordq.work.tasks.queues.worker_info import AgentInfo
from coordq.work.tasks.tenants.calls import remove_unused_tenants
from coordq.work.worker import plan_cleanup
from coordq.work.worker.remote_commands import reply_to_command

ROUNDS_MAX = 10


@with_values
async def leader(run: ScenarioRun) -> None:
    """Each service of the leader but the audit, with due tasks, lost claims and stuck flows."""
    await run.claim(f"{run.name}/0.0:a", lease_ms=1)
    await run.client.tasks.enqueue_many(run.items(), queue=run.name, delay=0.001)
    await run.client.memory.prefer_better_agents()
    won = await run.call(calls.acquire_leadership(calls.LeaderCandidate("leader", HOUR_S * 1000)))
    term = LeadershipTerm(run.client.engine, name="leader", epoch=won.leader.epoch)
    await run.call(calls.publish_epoch(0, term.epoch))
    beats = {f"member-{index}": 0 for index in range(CHANGES_PAGE - 1)} | {run.name: 0}
    await run.call(member_list.forget_on_shard(0, term.epoch, beats))
    for service in services(SupervisorSettings(stuck_after_s=0.001)):
        service.reset(term)
        for one_round in () if isinstance(service, Auditor) else service.loops(term):
            for _ in range(ROUNDS_MAX):
                if await one_round() > 0.5:
                    break
    tenants = [f"t{index}" for index in range(100)]
    await run.call(remove_unused_tenants(0, "find", tenants, epoch=term.epoch))
    await run.client.fleet.status()
    await run.client.fleet.set_expected_size(None)
    await run.call(member_list.forget_worker(0, run.name, 0))
    await run.call(calls.release_leadership("leader"))
    await run.client.memory.prefer_better_agents(0)
    await run.client.tasks.cancel_many(queue=run.name)


@scenario
async def consensus_election(run: ScenarioRun) -> None:
    """What a supervisor and a spawner send, without their consensus store and processes."""
    me = calls.LeaderCandidate("leader", HOUR_S * 1000)
    known = await run.call(election_mode.register_candidate(0, me))
    store: Any = {"server": known.server, "store_id": "store", "url": "etcd://host"}
    await run.call(election_mode.confirm_leader(0, me, epoch=known.epoch + 1, **store))
    await run.call(election_mode.report_majority(0, "store", reached=True, by="leader"))
    names = [f"member-{index}" for index in range(stored_settings.OVERRIDES_PAGE)]
    settings = stored_settings.StoredSettings(overrides=dict.fromkeys(names, '{"weight":2}'))
    version = (await run.call(election_mode.get_binding())).copying + 1
    await run.call(stored_settings.copy_settings("store", version, settings))
    await run.call(stored_settings.copy_overrides(version, settings, names, last=True))
    await run.call(calls.release_leadership("leader"))
    await run.client.fleet.use_lease_mode()
    await run.call(
        spawner_registry.register_spawner(run.name, {"instance": "first"}, instance="first")
    )
    await run.call(spawner_registry.list_spawners())
    await run.call(spawner_registry.send_spawner_command(run.name, {"id": run.name}))
    await run.call(reply_to_command(run.name, {}))
    await run.call(spawner_registry.unregister_spawner(run.name, instance="first"))


@with_values
async def demand(run: ScenarioRun) -> None:
    """What an autoscaler reads: long lists, many lists, many keys of a limit, and messages."""
    engine = run.client.engine
    await run.client.limits.set(run.name, rate=(1000, HOUR_S), window="sliding", concurrency=1)
    await run_concurrently(
        run.client.tasks.enqueue(*item, queue=run.name, limits=[f"{run.name}:{index}"])
        for index, item in enumerate(run.items())
    )
    await run.client.bus.add_group(new_group(run.name, "orders.*"))
    await run.client.bus.publish("orders.counted", 1)
    served = [run.name, "backlog", "tenants"]
    agent = AgentInfo("bench", "", [], ["echo", "other"])
    await read_demand(engine, await read_queues(engine, served), served=served, agents=[agent])
    await run.call(count_messages(0, [run.name, "group-0", "group-1"]))
    await run.call(unsubscribe(0, run.name))
    await run.client.queues.purge(run.name)
    await run.client.limits.delete(run.name)


@scenario
async def agents(run: ScenarioRun) -> None:
    """The registry, the topology and the circuit breakers of a large fleet."""
    await run.client.agents.register(
        run.name, persona={"about": "x" * 16_000}, interests="x" * 4000
    )
    await run.client.agents.heartbeat(run.name)
    await run.call(reserve_name(run.name, "token", 30))
    await run.client.agents.update(run.name, weight=2)
    await run.client.agents.set_stand_in(run.name, "bench")
    names = [agent.name for agent in await run.client.agents.list()]
    await run.client.topology.set("mesh", names)
    await run.client.topology.get()
    await run.client.topology.history()
    await run.client.topology.clear()
    await run.client.agents.unregister(run.name)
    await run.client.breakers.set(run.name, failures=10)
    async with run.client.breakers.guard(run.name):
        pass
    await run.client.breakers.reset(run.name)
    await run.client.breakers.list()


@with_values
async def messages(run: ScenarioRun) -> None:
    """Batches of messages for one group: received, rejected, requeued and deleted."""
    bus = run.client.bus
    await bus.set_channel_capacity(f"{run.name}.*", max_entries=100_000, max_bytes=2**30)
    async with bus.subscribe(f"{run.name}.*", group=run.name, prefetch=500) as inbox:
        await bus.publish_many([(f"{run.name}.{index}", run.value()) for index in run.batch])
        await inbox.ack_many(await inbox.receive_many(500))
        await bus.publish_many([(f"{run.name}.one", run.value()) for _ in run.batch])
        sent = await bus.publish(f"{run.name}.one", run.value())
        await bus.delivery(sent.id)
        await bus.group(run.name)
        held = await inbox.receive_many(500)
        await bus.group(run.name)
        await held[0].extend_visibility()
        await run.call(
            receive.start_deliveries(
                0,
                run.name,
                [delivery._prefetched.entry.received for delivery in held],  # noqa: SLF001
            )
        )
        await run.call(receive.extend_consumer(0, run.name, keep_s=60))
        await run_concurrently(delivery.reject("wrong") for delivery in held)
    dead = [letter.id for letter in await bus.dead_letters.list(group=run.name, limit=1000)]
    await bus.dead_letters.requeue(*dead[::2])
    await bus.dead_letters.purge(*dead[1::2])
    renamed = f"{run.name}-renamed"
    await bus.add_group(new_group(renamed, f"{run.name}.*"))
    while await run.call(listener_registry.retire_group(0, run.name, renamed)) == "moving":
        pass
    await bus.delete_group(renamed)


@scenario
async def topics(run: ScenarioRun) -> None:
    """Topics that all groups read, that none reads, and the lists of groups and channels."""
    bus = run.client.bus
    some = run.batch[: len(run.batch) // 20]
    await bus.publish_many([(f"orders.{run.name}-{index}", index) for index in some])
    await bus.publish_many([(f"unread.{run.name}-{index}", index) for index in run.batch])
    await bus.add_group(new_group(run.name, *(f"*.{run.name}-{index}" for index in range(64))))
    sent = await bus.publish(f"orders.{run.name}-0", 0)
    await bus.delivery(sent.id)
    await bus.delete_group(run.name)
    await bus.groups()
    await bus.channels(limit=1000)
    await bus.channel_capacities()
    async with bus.subscribe(f"{run.name}.*", group=run.name, order="causal") as inbox:
        await bus.publish(f"{run.name}.causal", 0, causal=coordq.CausalContext())
        await inbox.ack_many(await inbox.receive_many())
    await bus.delete_group(run.name)


@scenario
async def full_topic(run: ScenarioRun) -> None:
    """A full channel that all groups read: a message is refused, one is shed, and is requeued."""
    bus = run.client.bus
    topic = f"orders.{run.name}"
    await bus.add_group(new_group(run.name, topic))
    await bus.set_channel_capacity(topic, max_entries=1, max_bytes=2**20)
    await bus.publish(topic, 0, priority="low")
    await run.call(
        publish.publish(0, [encode_message(topic, 1)], mode="reject", nonce=f"r{run.name}")
    )
    await run.call(
        publish.publish(0, [encode_message(topic, 2)], mode="shed", nonce=f"s{run.name}")
    )
    await bus.full_channels()
    await bus.recent(run.name)
    await bus.dead_letters.requeue((await bus.dead_letters.list(limit=1))[0].id)
    await run.call(unsubscribe(0, run.name))


@scenario
async def many_groups(run: ScenarioRun) -> None:
    """One worker reads many groups, which all get one message."""
    names = [f"@{run.name}-{index}" for index in run.batch]
    await run_concurrently(
        run.client.bus.add_group(new_group(name, f"{run.name}.*")) for name in names
    )
    await run.client.bus.publish(f"{run.name}.all", 0)
    limits = {name: {"route": 10} for name in names}
    left = len(names)
    held: Sequence[receive.ReceivedEntry] = ()
    while left or held:
        options: Any = {"listener_limits": limits, "settlements": receive.settle_all("a", held)}
        call = receive.ack_and_receive(0, run.name, names, limit=500, nonce=str(left), **options)
        held = (await run.call(call)).entries
        left -= len(held)
    await run_concurrently(run.call(unsubscribe(0, name)) for name in names)


@with_values
async def listeners(run: ScenarioRun) -> None:
    """Questions to a listener, and what listeners send only when they wait or run for long."""
    listener = coordq.Agent(run.name)

    @listener.on(concurrency=1000)
    async def answer(body: Any) -> Any:
        return body

    async with InProcessWorker(run.client, listener, concurrency=1000):
        await run_concurrently(
            run.client.bus.ask(run.name, run.value(), timeout=600) for _ in run.batch
        )
    groups = [new_group(f"group-{index}") for index in range(min(100, run.sizes.groups))]
    versions = [listener_registry.group_version(group, []) for group in groups]
    await run.call(listener_registry.renew_listeners(0, run.name, versions))
    await run.call(listener_registry.get_listeners(0, f"@{run.name}"))
    await run.call(publish.expire_nonces(0, [coordq.new_id() for _ in run.batch[:500]]))
    await run.call(publish.find_channel_cycle(run.name, "orders.created"))
    wait = question_cycle.QuestionWait(run.name, run.name, run.name, "ask", ["bench"])
    await run.call(
        question_cycle.find_question_cycle(wait, [question_cycle.HeldResource(run.name)])
    )


@with_values
async def sessions(run: ScenarioRun) -> None:
    """A session with many participants and turns."""
    people = [f"guest-{index}" for index in run.batch[: PARTICIPANTS_MAX - 1]]
    await run_concurrently(run.client.bus.add_group(new_group(f"@{name}")) for name in people)
    limits: Any = {"max_participants": PARTICIPANTS_MAX, "max_bytes": 2**30, "max_turns": 100_000}
    session = await run.client.sessions.open(participants=people[1:], agent=run.name, **limits)
    await session.invite(people[0])
    for _ in run.batch[:100]:
        await session.say(run.value())
    await session.transcript()
    await run.client.sessions.list(limit=1000)
    waiter = await run.client.tasks.enqueue("other", delay=3600)
    await run.call(adopt(waiter.id, session.id))
    await run.call(watch(session.id, waiter.id))
    await session.close()
    await waiter.cancel()
    await run_concurrently(run.call(unsubscribe(0, f"@{name}")) for name in people)


@with_values
async def memory(run: ScenarioRun) -> None:
    """Entries of the memory, and what a cold store and an embedder would have done with them."""
    api = run.client.memory.using(embedder="none")
    scope = f"team:{run.name}"
    await api.set_rule(run.name)
    added = [await api.add(f"lesson {run.value()}", scope=scope) for _ in run.batch[: tiers.BATCH]]
    await api.search("lesson learned", limit=1000)
    await api.stats()
    lines = [line async for line in api.export(scope)]
    await api.import_(lines)
    entries = [await api.get(entry.id) for entry in added]
    await run.call(memory_calls.set_vectors("model", {entry.id: bytes(1536) for entry in entries}))
    await run.call(tiers.bind_store("", "another", "", ""))
    await run.call(tiers.promote("", StoredEntry(entries[2])))
    await api.forget(entries[3].id)
    await run.call(tiers.move("", (await run.call(tiers.tier_status())).identity, "drop", entries))
    await run.call(tiers.restore("", 0, "", entries))
    await run.call(forget_summary(coordq.new_id(), None))
    await api.forget_scope(scope)
    await api.delete_rule(run.name)


@with_values
async def plans(run: ScenarioRun) -> None:
    """A shared plan whose items are edited, started and saved in the memory."""
    async with await run.client.plans.open(run.name, me="planner") as plan:
        for number in run.batch:
            plan.add(f"item-{number}", title=str(number), description=run.value(200_000))
        for item in ("task", "lead"):
            plan.add(item, task="echo", options={"queue": run.name})
        await plan.sync()
        await plan.trim()
        await plan.start("task")
        await plan.start("lead")
        await plan.refresh()
        await plan.detach("task")
    lead, *_ = await run.claim(f"{run.name}/0.0:a")
    changes = await run.call(count_changes(0, run.name, lead.id, wake_after=0))
    await run.call(finish_plan(0, run.name, lead.id, changes))
    await plan_cleanup.delete_expired(run.client.engine, 0)
    await run.client.tasks.cancel_many(queue=run.name, force=True)
    cursor = plan_calls.PlanCursor(run.name, 0)
    cursor = (await run.call(plan_calls.exchange(cursor))).cursor
    await run.call(
        plan_calls.add_conflicts(cursor, [(str(number), "{}") for number in run.batch[:100]])
    )
    await run.call(plan_calls.compare_digest(cursor, "digest", "planner"))
    await run.client.memory.snapshot_plan(run.name)
    await run.client.plans.list()
    await run.client.plans.delete(run.name)


@with_values
async def integrations(run: ScenarioRun) -> None:
    """The scripts of RQ, A2A, consensus and verdicts, without the packages that these need."""
    queue = rq.RQQueueKeys(
        rq.task_spec(run.name, attempts=1), run.name, f"rq:{run.name}", "rq:started"
    )
    await run.client.engine.execute(0, "RPUSH", queue.list, "first", *run.batch)
    await run.client.engine.execute(0, "HSET", "rq:job:first", "data", run.value())
    keys: Any = {"job_prefix": "rq:job:", "suspended_key": "rq:suspended"}
    claimed = await run.call(
        rq.claim_job(run.name, [queue], claimant="rq", lease_ms=60_000, **keys)
    )
    assert claimed.claim is not None
    await run.call(rq.renew_started("rq:job:", queue.started))
    await run.call(rq.finish_job(claimed.claim, b"s1"))
    for index in run.batch[:200]:
        await run.call(
            Call(
                "a2a/reserve_task", 0, (run.name, f"{run.name}{index}", run.name, index, 60_000), id
            )
        )
    await run.call(
        Call("tasks/signal_task", 0, (run.name, run.name, "input", "{}", 60_000, ""), id)
    )
    await run.call(Call("http/reserve_task", 0, (run.name, "0", run.name, "new", 60_000), id))
    await run.call(Call("a2a/list_tasks", 0, (run.name, 0), id))
    register = RegisterWrite(run.value().encode(), 0, bytes(8)).apply(Register.decode(b"", key=""))
    await run.call(Call("consensus/compare_and_set", 0, (0, run.name, 0, register.encode()), id))
    await run.call(Call("consensus/read_register", 0, (0, run.name, 0), id))
    counts = " ".join(f"judge-{index // 4} counter-{index % 4} 1" for index in range(256))
    await run.call(
        Call("verdicts/record", 0, (run.name, run.name, "[]", counts, 60, "decided"), id)
    )


@with_values
async def durability(run: ScenarioRun) -> None:
    """The scripts for replicas, snapshots and a move to etcd, on a shard that no client uses."""
    shard = run.client.engine.shards
    with skip_replica_wait():
        await run.call(Call("durability/set", shard, ("replicas",), id))
        await run.call(Call("durability/prepare_wait", shard, (1, 0, 1, "", ""), id))
        await run.call(Call("durability/get", shard, (), id))
        await run.call(Call("engine/check_snapshot_rights", shard, (), id))
        await run.call(Call("engine/take_snapshot_turn", shard, (), id))
        await run.call(Call("engine/note_lifted_stop", shard, ("",), id))
        await run.call(Call("engine/copy_info", shard, ("\nrole:master",), id))
        await run.call(Call("consensus/announce_store", shard, ("etcd://etcd:2379",), id))

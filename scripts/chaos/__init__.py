"""Chaos tests: a working fleet, faults injected by a seeded schedule, and checks of what happened.

`scripts/run.py chaos` and `scripts/run.py soak` run them:

- `fault_schedule` draws from a seed which faults come when, and to which process.
- `system` starts a private Redis, workers, supervisors and producers. Each process reaches Redis
  through a proxy of its own, which can delay, cut and lose its traffic.
- `workload` produces tasks, flows and messages, and handles them. Producers record what Redis
  acknowledged, handlers what they ran, and one tailer for each shard every event.
- `history` reads these journals, and what is left in Redis at the end.
- `checks` says whether coordq's guarantees allow that history.

`docs/internals/developing.md` says how to run it and how to repeat a run.

The journals are files and not data in Redis, because they have to outlive both a killed process and
a killed Redis. Postgres, text edits of plans and `supersede` are not part of the workload. The
checker is itself tested in `tests/chaos`, with handwritten journals and with bugs planted in copies
of the code.

These are the kinds of faults, which `--only` takes:

- `kill-child`, `kill-worker`: SIGKILL to one child, or to a whole worker.
- `kill-container`: a task kills its whole worker until it is a dead letter.
- `stop-child`, `stop-worker`: SIGSTOP for up to two and a half leases.
- `drain-worker`: SIGTERM, and a restart.
- `deploy`: the same, with another version of the code.
- `clock-jump`: a process's wall clock steps by up to two hours.
- `cut-worker`, `cut-producer`: the connection is cut, and what was sent arrives late.
- `lost-reply`, `slow-reply`: Redis executes calls, but replies are lost or late.
- `reset`: all connections of a process are reset.
- `kill-producer`: a producer dies, and then repeats unacknowledged calls.
- `cut-supervisor`, `kill-supervisor`, `stop-supervisor`: the leader is unavailable for longer than
  its lease.
- `stale-leader`: a former leader's write arrives.
- `swap-stand-in`: another agent acts for an absent one.
- `purge-dead-letters`: all dead letters are purged, even those that flows need.
- `redis-pause`, `redis-kill`: Redis stops answering, or dies and loads its file.
- `long-pause`: Redis stops for 5 to 90 seconds, while tasks and listeners of every kind are
  running.
- `redis-full`, `redis-script-flush`: Redis runs out of memory, or loses its scripts.
- `redis-failover`: the primary dies, and one of its two replicas replaces it.
- `lag-failover`, `cut-failover`: the same, after one or both replicas have lagged or were cut off.
- `planned-failover`: `SENTINEL FAILOVER` or `CLUSTER FAILOVER` replaces a healthy primary.
- `kill-replica`, `stop-replica`: a replica is dead or frozen for up to ten seconds.
- `rotate-password`: the password changes, and connections are killed.
- `kill-voter`, `stop-voter`, `cut-voter`: with `--consensus`, one etcd member fails.
- `stop-majority`: two of three members freeze until the fleet is read-only.

Just before each long pause, the run sends tasks and messages that last until after it, and the
report counts those that did. No other fault begins during the pause, since it would excuse what the
pause does. The default is one pause of 5 seconds, and the soaks have pauses of 5, 10, 20, 45 and 90
seconds. Every other pause is a restart or, with replicas, freezes only the primary, so that a
replica takes over.

The lease is only two seconds, so a very busy machine can starve a worker until it loses its lease.
The checker reports that as a repeated run. Use `--backlogs` together with `--flows 0 --messages 0
--no-teams`. `replication_faults` describes runs with failovers.
"""

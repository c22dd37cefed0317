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
"""

# Generated from ../flow_progress.py by scripts/generate_sync_client.py: do not edit.
"""Reads the progress of flows, for both clients."""

from __future__ import annotations

from coordq import clock
from coordq.engine import keys
from coordq.engine.call import chunks
from coordq.engine.sync_engine import Engine
from coordq.ids import shard_of
from coordq.progress import Progress, parse_progress
from coordq.work.flow.status.critical_path import read_durations
from coordq.work.flow.status.progress import ACTIVE_STATES, FlowProgress, compute_progress
from coordq.work.flow.status.view import FlowView


def read_flow_progress(engine: Engine, view: FlowView) -> FlowProgress:
    """Returns how far the running tasks of a flow are, and when it is expected to end."""
    shard = shard_of(view.id)
    root = keys.root(engine.namespace, shard)
    flat: list[bytes] = engine.execute(shard, "HGETALL", keys.task_durations(root))
    pairs = zip(flat[::2], flat[1::2], strict=True)
    reported: dict[str, Progress | None] = {}
    for ids in chunks([step.id for step in view.steps if step.state in ACTIVE_STATES]):
        names = (keys.progress(root, task_id) for task_id in ids)
        texts: list[bytes | None] = engine.execute(shard, "MGET", *names)
        reported |= {
            task_id: parse_progress(text) for task_id, text in zip(ids, texts, strict=True)
        }
    return compute_progress(
        view,
        durations_ms=read_durations(dict(pairs)),
        progress=reported,
        now_ms=clock.redis_now_ms(),
    )

"""A task that is short until its child has prefetched some, and then causes trouble."""

import gc
import json
import os
import signal
import threading
import time
from functools import cache
from pathlib import Path

from coordq import Agent, Context
from coordq.work.worker.child.claiming import prefetch

prefetch.SHORT_S = 5.0  # A busy machine would otherwise never find the tasks short.
agent = Agent("prefetching")
in_trouble = threading.Event()


@cache
def the_prefetch():
    return next(one for one in gc.get_objects() if isinstance(one, prefetch.Prefetch))


def run(task_id: str, folder: Path, trouble: str) -> None:
    with (folder / "runs").open("a") as runs:
        runs.write(task_id + "\n")
    waiting = {one.claim.id for one in list(the_prefetch().waiting)}
    if len(waiting) > 16 and not in_trouble.is_set() and not (folder / "claims").exists():
        in_trouble.set()
        held = {one.claim.id for one in list(the_prefetch()._slots.active.values())}
        draft = folder / task_id
        draft.write_text(json.dumps({"waiting": [*waiting], "with_slot": [*held - waiting]}))
        draft.rename(folder / "claims")
        if trouble == "machine dies":
            os.kill(os.getppid(), signal.SIGKILL)
        if trouble.endswith("dies"):
            os.kill(os.getpid(), signal.SIGKILL)
    if in_trouble.is_set() and not (folder / "gate").exists():
        with (folder / "slow").open("a") as slow:
            slow.write(task_id + "\n")
        while not (folder / "gate").exists():
            time.sleep(0.01)


@agent.task(max_attempts=1)
def in_thread(ctx: Context, folder: Path, trouble: str) -> None:
    run(ctx.task_id, folder, trouble)


@agent.task(max_attempts=1)
async def on_loop(ctx: Context, folder: Path, trouble: str) -> None:
    run(ctx.task_id, folder, trouble)

"""Tracks the code versions that workers ran recently.

During a deploy, a version may have no worker for a while and then come back.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from coordq.base.content_hash import short_hash
from coordq.engine.call import Call
from coordq.engine.codes import TASKS
from coordq.work.tasks.queues.worker_info import WorkerInfo, read_worker_info

RENEW_S: Final = 60
"""How often a worker registers its version."""


def register_code_version(
    version: str, queues: Sequence[str], agents: Sequence[Mapping[str, Any]]
) -> Call[int]:
    """Records that a worker runs this code version, along with the worker's queues and agents."""
    info = json.dumps({"code_version": version, "queues": queues, "agents": agents})
    # Keep the version for at least TASKS.RESTART_S after the worker stops. The expiry counts from
    # the last renewal, which may be more than RENEW_S before the stop. So add RENEW_S twice.
    keep_ms = (TASKS.RESTART_S + 2 * RENEW_S) * 1000
    return Call("tasks/register_code_version", 0, (info, keep_ms), int)


def add_deploy(release: str, agents: Iterable[str]) -> Call[bool]:
    """Records a deploy unless the agents already run this release. Replies True if it was new."""
    return Call("history/add_deploy", 0, (short_hash(repr(sorted(agents)).encode()), release), bool)


def list_code_versions() -> Call[list[WorkerInfo]]:
    """Reads the recent code versions. Each is returned as a `WorkerInfo` with that version."""
    return Call("tasks/list_code_versions", 0, (), lambda infos: list(map(read_worker_info, infos)))

"""Explains why a flow is stuck, or which nodes made it fail.

These functions turn a snapshot of a flow into human-readable messages. The caller, usually the
leading supervisor, supplies the details about the flow's ready and suspended tasks.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from coordq.base.ids import shard_of
from coordq.base.json_fields import parse_object
from coordq.base.wording import join_names
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.work.flows.status.view import GONE, SKIPPED, FlowView, NodeView, unused_fallback_ids
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.stored_waits import open_conditions

NAMED_MAX: Final = 3
MESSAGE_MAX: Final = 600
"""The maximum length of the message about one flow, in characters."""
RETRYING: Final = "retrying"

CAUSES_NAMED_MAX: Final = 5
"""How many nodes `describe_cause` lists at most."""


@dataclass(frozen=True, slots=True)
class Blocker:
    """The reason why a flow is stuck."""

    fingerprint: str
    """A hash of the reason, which stays the same when only the message changes."""
    reason: str


def has_active_node(view: FlowView) -> bool:
    """Returns whether a task of the flow runs, or is scheduled to run."""
    return any(node.state in (TaskState.RUNNING, TaskState.SCHEDULED) for node in view.nodes)


def oldest_nodes(view: FlowView, state: TaskState) -> list[NodeView]:
    """Returns the nodes that have been in a state the longest.

    It returns up to NAMED_MAX + 1 nodes, so that the caller can tell when there are more than a
    message may list.
    """
    matching = [node for node in view.nodes if node.state == state]
    return sorted(matching, key=lambda node: node.since_ms)[: NAMED_MAX + 1]


def describe_wait(view: FlowView, node: NodeView, fields: Mapping[str, bytes]) -> str | None:
    """Returns what a suspended task waits for; None if the wait ends by itself.

    Args:
        fields: The fields of the task's Redis hash `checkpoint:<id>`, which records the wait.
    """
    since = _format_time(node.since_ms)
    if node.kind == "approval":
        return f"waits for somebody to approve it since {since}: `coordq approve {node.id}`"
    if node.kind == "signal":
        return f"waits for a signal since {since}"
    wait = parse_object(fields.get("wait", b"{}"))
    causes = []
    advice = ""
    for condition in open_conditions(wait):
        if condition.get("kind") == "approval":
            causes.append(f"the approval {condition.get('key')!r}")
            advice = f": `coordq approve {node.id} --request {condition.get('request')}`"
        elif condition.get("kind") == "signal":
            causes.append(f"the signal {condition.get('name')!r}")
    if wait.get("ids") and "until" not in fields:
        causes.append(_keys_of(view, wait["ids"]))
    if not causes:
        return None
    return f"waits for {' or '.join(causes[:NAMED_MAX])} since {since}{advice}"


def _keys_of(view: FlowView, ids: Iterable[str]) -> str:
    """Joins the keys of the unfinished nodes among `ids`, listing at most NAMED_MAX."""
    unfinished = [
        task_id for task_id in ids if task_id not in view.by_id or not view.by_id[task_id].ended
    ]
    keys = [view.by_id[task_id].key if task_id in view.by_id else task_id for task_id in unfinished]
    return join_names(keys, NAMED_MAX)


def _format_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def find_blockers(view: FlowView, held: Sequence[tuple[NodeView, str]]) -> Blocker | None:
    """Finds out why a flow is stuck; None if it may continue by itself.

    Args:
        held: The nodes that wait for something, each with the reason.
    """
    if view.state == RETRYING:
        return _blocker(
            "retrying", [], "a retry was started and not completed: retry the flow again"
        )
    if held:
        reasons = [f"{node.key} {why}" for node, why in held[:NAMED_MAX]]
        more = [f"{len(held) - NAMED_MAX} more"] if len(held) > NAMED_MAX else []
        return _blocker("held", [node for node, _ in held], "; ".join([*reasons, *more]))
    waiting = [node for node in view.nodes if node.state == TaskState.WAITING]
    if not waiting:
        return None
    names = _keys_of(view, (node.id for node in waiting))
    return _blocker(
        "waiting", waiting, f"nothing releases {names}: run `coordq queue audit --repair`"
    )


def restart_loop(view: FlowView, node: NodeView, times: int) -> Blocker:
    """Builds the `Blocker` for a flow that makes no progress because a task keeps restarting."""
    last = f"; its last error: {_error(node)}" if node.error else ""
    words = (
        f"{node.key} restarted {times} times since the flow last made progress, at "
        f"{_format_time(view.progressed_ms)}{last}"
    )
    return _blocker("round", [node], words)


def _error(node: NodeView) -> str:
    error = node.error or {}
    return " ".join(f"{error.get('type', 'error')}: {error.get('message', '')}".split())


def _blocker(kind: str, nodes: Sequence[NodeView], words: str) -> Blocker:
    # Compute a fingerprint, so that the same problem is not reported twice. Node states are
    # normally left out, because a node that keeps restarting would look like a new problem each
    # time. They are included only for "held" nodes, which wait for something such as an approval.
    parts = (node.id + (node.state if kind == "held" else "") for node in nodes)
    text = kind + "".join(sorted(parts))
    sign = hashlib.blake2b(text.encode(), digest_size=8).hexdigest()
    return Blocker(sign, words if len(words) <= MESSAGE_MAX else f"{words[: MESSAGE_MAX - 3]}...")


def mark_stuck(
    flow_id: str, progressed_ms: int, blocker: Blocker, *, epoch: int | None = None
) -> Call[bool]:
    """Records why a flow is stuck, and emits a `flow-stuck` event.

    The call returns False if this reason is already recorded, or if a node has ended since
    `progressed_ms`. It raises StaleEpoch.

    Args:
        progressed_ms: `FlowView.progressed_ms`.
        epoch: The epoch of the leader; None for other callers.
    """
    words = " ".join(blocker.reason.split())
    args: NamedArguments = {
        "epoch": "" if epoch is None else epoch,
        "flow": flow_id,
        "moved": progressed_ms,
        "sign": blocker.fingerprint,
        "words": words,
    }
    return named_call("flows/mark_stuck", shard_of(flow_id), args, lambda reply: reply == 1)


def causing_nodes(view: FlowView) -> list[NodeView]:
    """Returns the nodes that kept a flow from succeeding.

    These are the failed nodes, the expired nodes, and the cancelled nodes after which no node ran.
    Failures that another node has handled come last.
    """
    needed: set[str] = set()  # parents of a node that never ran
    handled: set[str] = set()  # parents whose outcome a child has handled
    for edge in view.edges:
        parent = view.by_id.get(edge.parent)
        child = view.by_id.get(edge.child)
        if parent is not None and child is not None and not child.is_callback:
            never_ran = child.state == SKIPPED or child.reason == "parent-failed"
            parent_id = view.effective_node(parent).id
            if never_ran:
                needed.add(parent_id)
            # A child that ran has handled its parent's failure, unless the child is a clean-up node
            # (on="always"). The edge to such a node has the policy "ignore".
            elif edge.on == "success" or edge.policy != "ignore":
                handled.add(parent_id)
    unused = unused_fallback_ids(view)
    cancelled = [node for node in view.nodes if _was_cancelled(node) and node.id not in unused]
    blamed = [node for node in cancelled if node.id in needed]
    if not blamed and view.outcome == TaskState.FAILED:
        blamed = [node for node in cancelled if node.id not in handled]
    gone = (node for node in view.nodes if node.state == GONE)
    causes = [node for node in (*view.failures(), *blamed, *gone) if not node.is_callback]
    return sorted(causes, key=lambda node: node.id in handled and node.id not in needed)


def describe_cause(view: FlowView) -> str | None:
    """Returns why a flow failed or was cancelled; None if it did neither."""
    if view.outcome not in (TaskState.FAILED, TaskState.CANCELLED):
        return None
    nodes = causing_nodes(view)
    reasons = [f"{node.key}: {_why(node)}" for node in nodes[:CAUSES_NAMED_MAX]]
    if len(nodes) > CAUSES_NAMED_MAX:
        reasons.append(f"and {len(nodes) - CAUSES_NAMED_MAX} more")
    if view.outcome == TaskState.CANCELLED:
        last = max(filter(_was_cancelled, view.nodes), key=lambda node: node.since_ms, default=None)
        if last:
            reasons.insert(0, _message(last))
        return "; ".join(reasons) or None
    unmet = (f"{node.key}: {_why(node)}" for node in view.nodes if node.reason == "parent-failed")
    return "; ".join(reasons) or next(unmet, "the node that failed has been requeued since")


def _was_cancelled(node: NodeView) -> bool:
    return node.state == TaskState.CANCELLED and node.reason != "parent-failed"


def _message(node: NodeView) -> str:
    return str((node.error or {}).get("message", "no reason was recorded"))


def _why(node: NodeView) -> str:
    if node.state == GONE:
        return "its record was deleted"
    return f"{(node.error or {}).get('type', 'error')}: {_message(node)}"

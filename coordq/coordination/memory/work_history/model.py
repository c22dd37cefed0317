"""The rules that keep events of tasks, running tasks with their agents, and tags of snapshots."""

from __future__ import annotations

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.coordination.memory.model import new_entry
from coordq.errors import InvalidOption
from coordq.work.tasks.progress import Progress

EVENT_WORDING: Final = {
    "running": "was started",
    "succeeded": "succeeded",
    "failed": "failed",
    "retrying": "failed and is tried again",
    "cancelled": "was cancelled",
    "skipped": "was skipped",
    "released": "was released",
    "crashed": "crashed its process",
    "lease-expired": "lost its lease",
    "approved": "was approved",
    "rejected": "was rejected",
    "requeued": "was requeued",
    "stale-outcome": "was ended by a worker that had lost its claim, and that outcome was refused",
    "refined": "needed several attempts",
    "partition-detected": "was cut off by a network partition",
    "partition-healed": "is back after a network partition",
}
"""The events that a rule can keep, and how an entry says it."""
REFINED_TAG: Final = "refined"
TASK_EVENT_TAG: Final = "task-event"
FLEET_EVENT_TAG: Final = "fleet-event"
FLEET_EVENTS: Final = ("partition-detected", "partition-healed")
OWN_SCOPE: Final = "agent"
_PATTERN: Final = re.compile(r"[^\s\[\]]{1,200}")
SNAPSHOT_NAMESPACE: Final = "plan-snapshots"
"""The part of the memory for snapshots of plans, so that they do not crowd other searches."""


@dataclass(frozen=True, slots=True)
class MemoryRule(JSONFields):
    """Which events are kept, and as what; see `client.memory.set_rule`."""

    name: str
    events: tuple[str, ...]
    task: str
    queue: str
    importance: float
    tags: tuple[str, ...]
    scope: str
    namespace: str
    payloads: bool


def rule_matches(rule: MemoryRule, event: str, *, task: str, queue: str) -> bool:
    """Returns whether the rule keeps this kind of event of such a task."""
    return event in rule.events and fnmatchcase(task, rule.task) and fnmatchcase(queue, rule.queue)


NEW_RULE: Final = MemoryRule(
    name="",
    events=("failed",),
    task="*",
    queue="*",
    importance=0.3,
    tags=(),
    scope="global",
    namespace="default",
    payloads=False,
)
"""The values that a new rule gets for the options that are left out."""


def make_rule(name: str, **options: Any) -> MemoryRule:
    """Makes a rule from all of its fields. Raises the InvalidInput errors."""
    check_name("rule", name)
    events = options.pop("events")
    tags = options.pop("tags")
    scope = options["scope"]
    if (
        not isinstance(events, list | tuple | set | frozenset)
        or not events
        or not all(isinstance(event, str) and event in EVENT_WORDING for event in events)
    ):
        raise InvalidOption(
            f"events={events!r}: give a list of some of {', '.join(EVENT_WORDING)}.",
            option="events",
        )
    for option in ("task", "queue"):
        if not isinstance(options[option], str) or not _PATTERN.fullmatch(options[option]):
            raise InvalidOption(
                f"{option}={options[option]!r}: give a name, in which * stands for any text.",
                option=option,
            )
    if not isinstance(options["payloads"], bool):
        raise InvalidOption(
            f"payloads={options['payloads']!r} is not True or False.", option="payloads"
        )
    # Entries are checked here, as the leader has nobody to report an error to.
    sample = new_entry(
        name,
        importance=options["importance"],
        tags=tags,
        scope="global" if scope == OWN_SCOPE else scope,
        namespace=options["namespace"],
    )
    for event in events:
        new_entry(name, tags=[*sample.tags, TASK_EVENT_TAG, event])
    return MemoryRule(name, events=tuple(sorted(set(events))), tags=tuple(sample.tags), **options)


@dataclass(frozen=True, slots=True)
class Assignment(JSONFields):
    """A task that an agent runs now."""

    task_id: str
    task: str
    queue: str
    agent: str | None
    """None if the registry cannot tell, as for a worker that has died."""
    worker: str
    since_ms: int
    """When this run began, in milliseconds since 1970."""
    progress: Progress | None
    """The last report, with its blockers."""


def snapshot_tag(plan: str) -> str:
    """Returns the tag of a plan's snapshots. Raises InvalidInput (invalid-name)."""
    return f"plan:{check_name('plan', plan)}"

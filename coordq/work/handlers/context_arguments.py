"""Checks and converts the arguments of a context's spawns and waits."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Coroutine, Iterable, Mapping
from typing import Any

from coordq.base.content_hash import digest
from coordq.base.ids import Id, as_id, is_id
from coordq.base.names import check_key, check_name
from coordq.base.wording import closest
from coordq.errors import InvalidArguments, InvalidInput, InvalidOption, PayloadTooLarge
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.options.table import INSTEAD_OF, NAMES
from coordq.work.tasks.stored_waits import CONDITIONS_MAX, PROPOSAL_MAX


def check_spawn(task: object, args: object, options: Mapping[str, Any]) -> None:
    """Raises InvalidInput if the task, arguments or options of `ctx.spawn` are not valid."""
    usage = 'write ctx.spawn(task, {"parameter": value})'
    if not isinstance(task, str) and not hasattr(task, "flow_item"):
        raise InvalidInput(
            f"ctx.spawn: {task!r:.80} is neither the name of a task nor a function made with "
            f"@agent.task: {usage}."
        )
    if args is not None and not isinstance(args, Mapping):
        raise InvalidArguments(f"ctx.spawn: args={args!r:.80} is not a mapping: {usage}.")
    for name in options:
        if name not in NAMES:
            similar = closest(name, (*NAMES, "key", "after", "detached"), cutoff=0.75)
            advice = f"use {similar!r}" if similar else f"for arguments {usage}"
            advice = INSTEAD_OF.get(name, advice)
            raise InvalidOption(f"ctx.spawn has no option {name!r}: {advice}.", option=name)
    if options.get("id") is not None:
        raise InvalidOption(
            "ctx.spawn cannot take id=, since the id of a child follows from its parent and its "
            "key. Use the id that ctx.spawn returns.",
            option="id",
        )


def dump_proposal(key: str, proposal: object) -> tuple[str, str]:
    """Returns a proposal as JSON, and a digest that is the same in every run."""
    from coordq.work.values.type_codec import dump_json

    text = dump_json(f"The proposal of {key!r}", proposal, PROPOSAL_MAX, exact=False).decode()
    # Hash the JSON as well as the Python value, because only the JSON shows the output of custom
    # serializers. A set is serialized in arbitrary order, so split the JSON at its punctuation and
    # sort the pieces. For example, [2,1] and [1,2] then have the same hash.
    json_words = re.findall(r"[^][{},:]+", text)
    return text, digest(value_digest(proposal), sorted(json_words))


def alternatives_of(signals: object, approvals: object, tasks: object) -> list[Suspended]:
    """Returns one wait for each distinct signal, approval and task passed to `ctx.wait_first`."""
    waits = [
        Suspended("signal", name, name=check_name("signal", name), subject=f"signal {name}")
        for name in as_list(signals)
    ]
    proposal_bytes = 0
    for key in as_list(approvals):
        check_key(key)
        proposal = approvals[key] if isinstance(approvals, Mapping) else None
        text, about = dump_proposal(key, proposal)
        proposal_bytes += len(text.encode())
        approval = Suspended("approval", key, subject=f"approval {about} {key}")
        approval.proposal = text
        waits.append(approval)
    if proposal_bytes > PROPOSAL_MAX:
        raise PayloadTooLarge(
            f"The proposals of ctx.wait_first have {proposal_bytes:,} bytes, but the limit is "
            f"{PROPOSAL_MAX:,}. Store the data elsewhere and propose a reference to it."
        )
    task_ids = [id_of(task) for task in as_list(tasks)]
    waits += [Suspended("tasks", task_id, subject=f"task {task_id}") for task_id in task_ids]
    by_subject = {wait.subject: wait for wait in waits}
    if len(by_subject) > CONDITIONS_MAX:
        raise InvalidInput(
            f"ctx.wait_first takes up to {CONDITIONS_MAX} signals, approvals and tasks, not "
            f"{len(by_subject):,}. Wait for fewer at a time."
        )
    return list(by_subject.values())


def is_single(value: object) -> bool:
    """Returns whether an argument that may be one item or several is one item."""
    is_one = isinstance(value, str | Coroutine | asyncio.Future) or hasattr(value, "id")
    return is_one or not isinstance(value, Iterable)


def as_list(value: Any) -> list[Any]:
    """Returns the items of an argument that may be one item or several."""
    return [value] if is_single(value) else list(value)


def id_of(task: Any) -> str:
    """Returns the ID of a task that is given by its ID or handle. Raises InvalidInput."""
    if isinstance(task, Coroutine):
        raise InvalidInput("A coroutine is not a task: write `await ctx.spawn(...)` for its id.")
    if asyncio.isfuture(task):
        raise InvalidInput("A future is not a task: write `await asyncio.gather(...)` for the ids.")
    task_id = as_id(task) if isinstance(task, Id) else getattr(task, "id", None)
    if not isinstance(task_id, str) or not is_id(task_id):
        raise InvalidInput(f"{task!r:.80} is not a task: use its id or its handle.")
    return task_id

"""The dashboard pages for dead tasks, which are grouped by error, and for dead messages."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from coordq.base.wording import join_names, pluralize
from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Visit
from coordq.interfaces.dashboard.pages.filters import (
    paging,
    read_filters,
    task_list,
)
from coordq.interfaces.dashboard.pages.selection import ask_about, confirmed_ids
from coordq.interfaces.masking import mask_dead_message

if TYPE_CHECKING:
    from coordq.fleet.bus.dead_letters.calls import DeadMessage

MESSAGES_MAX: Final = 10_000
"""The maximum number of messages that a search reads, or one action requeues or deletes."""


def _filters(visit: Visit) -> dict[str, Any]:
    return read_filters(visit.params, "error", "group")


def _dead_letters(visit: Visit) -> Context:
    return {"found": visit.attempt(_find, visit)}


def _find(visit: Visit) -> Context:
    """Loads the error groups and, if a group is selected, a page of its tasks."""
    letters = visit.client.dead_letters
    filters = _filters(visit)
    groups = letters.groups(**filters)
    context = {"groups": visit.slice(groups), "total": sum(group.count for group in groups)}
    if "group" not in filters:
        return context
    page = letters.list(**filters, **paging(visit))
    return context | task_list(visit, page, filters)


def _matching_ids(visit: Visit) -> list[str]:
    return visit.client.dead_letters.ids(**_filters(visit))


def _ask(verb: str, text: str, visit: Visit) -> Question:
    """Builds the confirmation dialog for requeueing or deleting the matching dead letters."""
    ids = _matching_ids(visit)
    groups = visit.client.dead_letters.groups(**_filters(visit))
    errors = join_names(list(dict.fromkeys(group.type for group in groups)))
    text = f"They failed with {errors}. {text}" if ids else "None of them is left."
    return ask_about(verb, "dead letter", ids, text)


def _requeue(visit: Visit) -> str:
    kept: dict[str, str] = {}
    ids = confirmed_ids(visit, _matching_ids)
    done = visit.client.dead_letters.requeue(*ids, on_kept=kept.__setitem__) if ids else 0
    note = ""
    if kept:
        task_id, reason = next(iter(kept.items()))
        note = f" Kept {len(kept):,} that cannot run now. The reason for {task_id}: {reason}."
    return f"Requeued {pluralize(done, 'dead letter')}.{note}"


def _delete(visit: Visit) -> str:
    kept: dict[str, str] = {}
    ids = confirmed_ids(visit, _matching_ids)
    done = visit.client.dead_letters.purge(*ids, on_kept=kept.__setitem__) if ids else 0
    note = f" Kept {len(kept):,} that unfinished flows or tasks still need." if kept else ""
    return f"Deleted {pluralize(done, 'dead letter')}.{note}"


def _message_filters(visit: Visit) -> dict[str, Any]:
    return {name: visit.params[name].strip() for name in ("group", "channel")}


def _matching_messages(visit: Visit) -> list[DeadMessage]:
    """Searches the names of the newest messages, whose bodies and errors may hold secrets."""
    letters = visit.client.bus.dead_letters.list(**_message_filters(visit), limit=MESSAGES_MAX)
    return [letter for letter in letters if visit.matches(letter.channel, letter.group, letter.id)]


def _messages(visit: Visit) -> Context:
    filters = _message_filters(visit)
    if visit.params["q"]:
        letters = visit.slice(_matching_messages(visit))
    else:
        letters = visit.slice_of(visit.client.bus.dead_letters.list, **filters)
    return {
        "letters": letters,
        "shown": [mask_dead_message(letter) for letter in letters.rows],
        "filters": filters | {"q": visit.params["q"]},
    }


def _message(visit: Visit) -> Context:
    letter = visit.client.bus.dead_letters.get(visit.params["id"].strip())
    return {"letter": mask_dead_message(letter)}


def _message_ids(visit: Visit) -> list[str]:
    """Returns the ID given in the form, or else the IDs of all matching dead messages."""
    if visit.params["id"]:
        return [visit.params["id"]]
    return [letter.id for letter in _matching_messages(visit)]


def _ask_about_messages(verb: str, text: str, visit: Visit) -> Question:
    return ask_about(verb, "message", _message_ids(visit), text)


def _requeue_messages(visit: Visit) -> str:
    ids = confirmed_ids(visit, _message_ids)
    done = visit.client.bus.dead_letters.requeue(*ids)
    left = len(ids) - done
    note = f" Skipped {left:,} whose dead letter or group no longer exists." if left else ""
    return f"Requeued {pluralize(done, 'message')}.{note}"


def _delete_messages(visit: Visit) -> str:
    ids = confirmed_ids(visit, _message_ids)
    done = visit.client.bus.dead_letters.purge(*ids)
    return f"Deleted {pluralize(done, 'message')}."


PAGES: Final = (
    Page("/dead-letters", "Dead letters", "dead_letters.html", _dead_letters),
    Page("/dead-letters/messages", "Failed messages", "dead_messages.html", _messages),
    Page("/dead-letters/message", "Failed message", "dead_message.html", _message),
)
ACTIONS: Final = {
    "requeue-dead-letters": Action(
        _requeue, partial(_ask, "Requeue", "Each runs again, with all of its attempts.")
    ),
    "delete-dead-letters": Action(_delete, partial(_ask, "Delete", "This cannot be undone.")),
    "requeue-messages": Action(
        _requeue_messages,
        partial(_ask_about_messages, "Requeue", "Each goes to the group that failed to handle it."),
    ),
    "delete-messages": Action(
        _delete_messages, partial(_ask_about_messages, "Delete", "This cannot be undone.")
    ),
}

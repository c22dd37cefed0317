"""What the entries of a journal mean for the next run, and for an operator who wants a retry."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq.work.journal.model import (
    CANCELLED,
    FAILED,
    HANDLED,
    INNER_CLEAN_UP,
    SPAWN,
    STEP,
    STOPPED,
    SUCCEEDED,
    Entry,
)
from coordq.work.journal.parsed import ParsedJournal, spawned_ids
from coordq.work.journal.rewind.model import RewindPreview, rewind_advice
from coordq.work.tasks.model import read_task

DONE = Entry(STEP, "done#1", SUCCEEDED, attempt=1)


def journal_of(*entries: Entry) -> ParsedJournal:
    return ParsedJournal(replace(entry, number=at) for at, entry in enumerate(entries, 1))


def handled(call: str, status: str = FAILED) -> Entry:
    return Entry(HANDLED, body=f'{{"{call}":"{status}"}}'.encode())


def test_a_later_outcome_replaces_an_earlier_one_unless_it_is_a_repeat() -> None:
    """An entry that is sent again keeps its position."""
    assert journal_of(DONE, DONE).outcomes[DONE.call].number == 1
    assert journal_of(replace(DONE, status=FAILED), DONE).outcomes[DONE.call].status == SUCCEEDED


def test_a_cancelled_call_may_be_reported_as_handled_twice() -> None:
    """A write that was interrupted is sent again."""
    mark = handled(DONE.call, CANCELLED)

    journal = journal_of(replace(DONE, status=CANCELLED), mark, mark)

    assert journal.outcomes[DONE.call].status == CANCELLED


@pytest.mark.parametrize("cost", [0, 1])
def test_only_a_clean_up_that_costs_something_overspends(cost: int) -> None:
    """Free ones may go on."""
    assert journal_of(replace(DONE, over_budget=True, cost=cost)).has_overspent is bool(cost)


def test_an_entry_of_an_unknown_kind_is_not_skipped() -> None:
    """It may undo earlier ones."""
    with pytest.raises(ValueError, match="unknown kind"):
        journal_of(Entry("undo", body=b"1"))


def test_a_spawn_that_failed_has_no_child() -> None:
    """So a rewind drops none."""
    journal = journal_of(DONE, Entry(SPAWN, "child", FAILED, body=b'{"message":"full"}'))

    dropped = journal.rewind(DONE.id, 1)

    assert (spawned_ids(dropped), journal.dropped_children) == (set(), set())


def test_the_step_around_a_rewound_one_gets_a_new_key() -> None:
    """Its work changes. A step that has only failed beside it keeps its key."""
    outer, beside = (Entry(STEP, name, FAILED, attempt=1) for name in ("outer#1", "beside#1"))
    journal = journal_of(outer, beside, replace(DONE, id="outer#1/inner#1"))

    journal.rewind("outer#1/inner#1", 3)

    keys = [journal.after_rewinds("key", step.call) for step in (outer, beside)]
    assert keys == ["key:rewind-1", "key"]


BROKEN = Entry(STEP, "broken#1", FAILED, attempt=1, body=b'{"message":"m"}')
CLEANS_UP = Entry(INNER_CLEAN_UP, "a", body=b"{}")


@pytest.mark.parametrize(
    ("options", "reason", "entries", "advice"),
    [
        (" M=5", "budget-exceeded", [BROKEN, handled(BROKEN.call)], "STEP --budget UNITS`"),
        ("", "budget-exceeded", [BROKEN, handled(BROKEN.call)], "STEP`"),
        (" M=5", "budget-exceeded", [BROKEN], ""),
        (" M=5", "budget-exceeded", [replace(BROKEN, parent="a"), CLEANS_UP], ""),
        ("", "error", [DONE], ""),
        ("", "error", [DONE, CLEANS_UP], "an error outside its steps"),
        ("", "error", [DONE, Entry(STOPPED), BROKEN], "clean-up step 'broken' has failed"),
        ("", "error", [DONE, Entry(STOPPED), replace(BROKEN, parent="a")], "has started clean-up"),
    ],
)
def test_a_rewind_is_advised_if_a_plain_retry_would_fail_again(
    options: str, reason: str, entries: list[Entry], advice: str
) -> None:
    """With a budget only if the task has one of its own."""
    record = f'f3 1 1 0 1 w - -\ndefault job{options}\n{{}}\n{{"reason":"{reason}","message":"m"}}'

    said = rewind_advice(read_task("0" * 22, record.encode()), journal_of(*entries))

    assert advice in said if advice else not said


@pytest.mark.parametrize("drops_checkpoint", [False, True])
def test_a_preview_says_if_the_checkpoint_is_dropped(*, drops_checkpoint: bool) -> None:
    """All code outside steps runs again then."""
    preview = RewindPreview("id", 1, "a", ("a",), (), (), (), (), drops_checkpoint)

    assert ("checkpoint is dropped" in str(preview)) is drops_checkpoint

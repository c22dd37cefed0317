"""A replica without a server: values, conflicts, history, trims, sizes and bad input."""

from __future__ import annotations

import gc
import json
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordq import PlanChange
from coordq.coordination.plans.crdt import generation, replica
from coordq.coordination.plans.crdt.snapshot import read_snapshot
from coordq.coordination.plans.plan_view import PlanView
from coordq.errors import CoordqError, InvalidSetting, Refused, UnrecognizedData
from tests.coordination.plans.replicas import exchange, new_replica, pair, send, trim
from tests.forms import FULL
from tests.raising import raises_code


def sides(one: replica.Replica) -> list[tuple[Any, ...]]:
    return [(c.kind, c.field, c.kept, c.kept_by, c.lost, c.lost_by) for c in one.conflicts()]


def test_several_items_are_updated_in_one_edit_or_not_at_all() -> None:
    """Others must not act on half of a change, such as an item without what it comes after."""
    ada, bob = pair()
    before = ada.plan.to_dict()
    wrong: Any
    for wrong in ({"docs": {"titel": "x"}}, {"missing": None}, {"a b": {}}):
        with pytest.raises(CoordqError):
            ada.plan.update({"api": {"title": "API"}, **wrong})
    assert ada.plan.to_dict() == before

    ada.plan.update({"api": {"title": "API"}, "ship": {"after": ["api"]}, "docs": None})
    exchange(ada, bob)

    assert (bob.plan.ids(), bob.plan["ship"].after) == (["api", "ship"], ["api"])
    assert len({bob.plan.history(item)[-1].edit for item in ("api", "ship", "docs")}) == 1


def test_every_value_arrives_as_it_was_written() -> None:
    """That holds for deltas and snapshots, and no caller shares an object with the plan."""
    ada, bob = pair()
    free = {"a/b.😀": [1, 1.0, True, None, 2**63, "\x00\n\u2028"]}
    values: dict[str, Any] = {
        "title": "計画",
        "description": "é😀\n",
        "status": "done",
        "assignee": "bob",
    }
    values |= {"progress": 2.5, "priority": "high", "labels": ["ü"], "task": "t", "fields": free}
    ada.plan.add("all", estimate="90m", **values).fields["a/b.😀"].clear()
    exchange(ada, bob)

    for one in (ada, bob, new_replica("cy", snapshot=bob.snapshot())):
        found = one.plan["all"].to_dict()
        assert repr({name: found[name] for name in values}) == repr(values)
        assert found["estimate"] == 5400


@pytest.mark.parametrize("batch", [1, 2, 3, 7])
def test_replicas_of_a_process_get_each_edit_once(batch: int) -> None:
    """They share what is decoded; large deltas and texts between the others are not shared."""
    ada, bob = new_replica("ada"), new_replica("bob")
    deltas = []
    for number, size in enumerate([1, 5000, 1, 1, 5000, 1, 1]):
        ada.plan.add(f"t{number}", fields={"f": "x" * size}, description="text" * (number == 3))
        ada.plan.counter("c").add(1)
        deltas += send(ada)
    for delta in deltas[:-1]:
        bob.merge([delta])
    cy = new_replica("cy")

    for start in range(0, len(deltas), batch):
        assert cy.merge(deltas[: start + batch]) == 0

    assert cy.generation.log == ada.generation.log
    assert cy.digest() == ada.digest()


def test_replicas_of_a_process_may_know_different_parts_of_a_delta() -> None:
    """What one has decoded of a delta is not all that the next one needs, or is more."""
    ada, deltas = new_replica("ada"), []
    for _ in range(3):
        ada.plan.counter("c").add(1)
        deltas += send(ada)

    for number, known in enumerate((1, 0, 2, 1, 3)):
        other = new_replica(f"r{number}")
        other.merge(deltas[:known])
        other.merge([ada.full_delta()])

        assert other.generation.log == ada.generation.log


@pytest.mark.parametrize("trimmed", [False, True])
def test_shared_values_merge(*, trimmed: bool) -> None:
    """An addition wins over a removal, amounts add up exactly, and keys are independent."""
    ada, bob = pair()
    ada.plan.set("s").add("x")
    ada.plan.map("m")["old"] = 0
    exchange(ada, bob)
    ada.plan.set("s").add("x")
    bob.plan.set("s").discard("x")
    del bob.plan.map("m")["old"]
    for one, amount in ((ada, 0.1), (bob, 0.2)):
        one.plan.counter("c").add(amount)
        one.plan.map("m")[one.me] = amount
        one.plan.register("r").set(one.me)
    if trimmed:
        trim(ada, bob)
    exchange(ada, bob)

    assert (set(ada.plan.set("s")), ada.plan.counter("c").value) == ({"x"}, 0.3)
    assert ada.plan.map("m") == {"ada": 0.1, "bob": 0.2}
    assert [one.kept for one in ada.conflicts()] == [ada.plan.register("r").get()]
    assert ada.plan.ids() == ["docs"]


def test_two_edit_one_text() -> None:
    """Edits by position merge, and the text that both started from appears once."""
    ada, bob = pair()
    ada.plan["docs"].text.delete(0, 3)
    ada.plan["docs"].text.insert(0, "😀")
    bob.plan["docs"].text.insert(5, "w")
    exchange(ada, bob)

    assert (ada.plan["docs"].description, ada.conflicts()) == ("😀 twwo three", [])


@pytest.mark.parametrize(("window_ms", "expected"), [(0, 0), (1, 1)])
def test_only_writes_within_the_window_conflict(window_ms: int, expected: int) -> None:
    """These are 1 ms apart. Equal values never conflict."""
    ada, bob = pair(window_ms=window_ms)
    for one in (ada, bob):
        one.plan["docs"].update(assignee=one.me, status="running")
    exchange(ada, bob)

    assert [one.field for one in bob.take_conflicts()] == ["assignee"] * expected


def test_an_edit_of_a_removed_item_is_a_conflict() -> None:
    """The item stays removed, and starts empty when it is added again."""
    ada, bob = pair()
    ada.plan.remove("docs")
    bob.plan["docs"].update(progress=4)
    bob.plan["docs"].update(status="done")
    bob.plan["docs"].labels.add("late")
    bob.plan["docs"].counter("n").add()
    exchange(ada, bob)

    assert sides(bob)[1] == ("concurrent-write", "status", None, "ada", "done", "bob")
    assert bob.plan.add("docs").to_dict() == new_replica("cy").plan.add("docs").to_dict()


def test_only_unchanged_fields_are_repeated_after_a_trim() -> None:
    """An old progress of 40 must not replace 70. A field that was set back has changed too."""
    ada, bob = pair()
    bob.plan["docs"].update(progress=40, assignee="bob", title="Mine")
    bob.plan["docs"].text.delete(8, 5)
    ada.plan["docs"].update(progress=70, title="Other", description="short")
    ada.plan["docs"].update(title="Write the guide")
    trim(ada)
    trim(ada, bob)
    exchange(ada, bob)

    assert (ada.plan["docs"].progress, ada.plan["docs"].assignee) == (70, "bob")
    assert sides(ada) == [
        ("not-repeated", "progress", 70, "ada", 40, "bob"),
        ("not-repeated", "title", "Write the guide", "ada", "Mine", "bob"),
        ("not-repeated", "description", "short", "ada", [[8, 5, ""]], "bob"),
    ]


def test_a_late_acknowledgement_does_not_cover_a_repeated_edit() -> None:
    """It is about a generation that has ended."""
    ada, bob = pair()
    bob.plan.counter("n").add()
    batch = bob.outgoing()
    trim(ada, bob)
    assert batch
    bob.acknowledge(batch.upto)

    assert (bob.unsent, ada.merge([batch.data])) == (1, 1)


def test_a_forgotten_writer_counts_nothing_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody knows whether the 10 has arrived, so it is reported instead of repeated."""
    monkeypatch.setattr(generation, "WRITERS_KEPT", 1)
    ada, bob = pair()
    bob.plan.counter("n").add(1)
    exchange(ada, bob)
    bob.plan.counter("n").add(10)
    batch = bob.outgoing()
    assert batch
    ada.merge([batch.data])
    bob.plan.counter("n").add(100)
    trim(ada)
    trim(ada, bob)
    exchange(ada, bob)

    assert (ada.plan.counter("n").value, [one.lost for one in ada.conflicts()]) == (111, [10])


def test_changes_that_a_trim_has_covered_are_still_reported() -> None:
    """A watcher that was away learns of new and removed items, once."""
    ada, bob = pair()
    ada.plan.map("m")["k"] = 1
    exchange(ada, bob)
    bob.take_changes()
    ada.plan.add("new")
    ada.plan.remove("docs")
    del ada.plan.map("m")["k"]
    trim(ada, bob)
    trim(ada, bob)

    found = [(one.item, one.action) for one in bob.take_changes()]
    assert found == [("new", "set"), ("docs", "unset"), ("map/m", "unset")]


def test_a_stale_read_marks_all_that_depends_on_it() -> None:
    """The cascade survives a trim and a cycle, and ends when the read is declared again."""
    ada, bob = pair()
    bob.plan.add("b")
    bob.plan.add("c", reads=["b"])
    bob.plan["b"].update(reads=["docs/status", "c"])
    bob.plan.add("other", reads=["docs/title"])
    ada.plan["docs"].update(status="blocked")
    exchange(ada, bob)
    trim(ada, bob)

    assert [item.id for item in ada.plan if item.stale] == ["b", "c"]
    assert sides(ada)[0] == ("stale-read", "status", "blocked", "ada", None, "bob")
    assert ada.take_conflicts() == bob.take_conflicts()
    bob.plan["b"].update(reads=["docs/status"])
    assert bob.conflicts() == []


def test_similar_titles_are_a_hint() -> None:
    """Other numbers, or opposites, make titles different however many words they share."""
    ada, bob = pair()
    long = "the old billing export service cluster in Europe tonight"
    for number, title in enumerate(["Step 1", "Step 2", f"Start {long}", f"Stop {long}"]):
        bob.plan.add(f"i{number}", title=title)
    bob.plan.add("copy", title="write guides")
    exchange(ada, bob)

    assert [(c.kind, c.item, c.other) for c in ada.take_conflicts()] == [
        ("similar", "copy", "docs")
    ]
    bob.plan.remove("copy")
    trim(bob, ada)
    assert ada.conflicts() == []


def test_the_latest_history_is_kept_by_a_trim() -> None:
    """The latest history survives the trim, and later edits come after it."""
    ada, bob = pair()
    for progress in range(1, 31):
        ada.plan["docs"].update(progress=progress, description=str(progress))
    trim(ada, bob)
    bob.plan["docs"].update(status="done")
    history = bob.plan.history("docs")
    assert [one.value for one in history if one.field == "progress"] == list(range(21, 31))
    assert bob.plan.compare(history[-1], history[0]) == "after"


def test_one_field_travels_in_200_bytes() -> None:
    """That is also less than a tenth of the snapshot of 100 items."""
    ada, bob = pair()
    for number in range(100):
        ada.plan.add(f"item-{number}", title=f"Part {number}", progress=number, labels=["a"])
    exchange(ada, bob)
    bob.plan["item-50"].update(status="running")

    assert len(send(bob)[0]) <= min(200, len(ada.snapshot()) / 10)


@pytest.mark.integration
def test_trims_keep_memory_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removed items, labels and keys leave nothing behind, even if nobody takes the changes."""
    monkeypatch.setattr(replica, "RECENT_MAX", 20)
    ada, bob = pair()
    sizes = []
    for turn in range(7):
        for name in map(str, range(turn * 50, turn * 50 + 50)):
            ada.plan.remove(ada.plan.add(name, description=name).id)
            ada.plan["docs"].update(labels=[name], fields={name: 1}, description=name)
            del ada.plan["docs"].fields[name]
        exchange(ada, bob)
        sizes.append((len(trim(ada, bob)), objects_of(ada) + objects_of(bob)))

    assert all(last <= 1.1 * early for early, last in zip(sizes[2], sizes[-1], strict=True))


def objects_of(root: object) -> int:
    seen, level = set[int](), [root]
    while level:
        seen.update(map(id, level))
        found = {id(one): one for one in gc.get_referents(*level) if id(one) not in seen}
        level = [one for one in found.values() if not (callable(one) or isinstance(one, type(sys)))]
    return len(seen)


def test_threads_edit_while_the_plan_is_trimmed() -> None:
    """Handles stay valid, and no amount is lost or doubled."""
    ada = new_replica("ada")
    counter = ada.plan.counter("n")
    with ThreadPoolExecutor(3) as pool:
        edits = [pool.submit(counter.add) for _ in range(300)]
        for edit in edits[::30]:
            edit.result()
            trim(ada)

    assert counter.value == 300


def test_damage_to_any_byte_of_a_delta_is_found() -> None:
    """The intact delta in the same batch is applied."""
    ada, bob = pair()
    ada.plan["docs"].update(status="done")
    (good,) = send(ada)
    bad = [good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in range(len(good))]

    assert bob.merge([*bad, good, b"", good[:-1]]) == len(bad) + 2
    assert bob.digest() == ada.digest()


def test_an_invalid_edit_harms_only_itself() -> None:
    """It is inside a valid delta, and the edits that depend on it still apply."""
    ada, bob = pair()
    writes = ['"progress","set","x"', '"counters.n","increment",NaN', '"title","set","\\ud800"']
    writes += ['"labels","add","x",[[]]', '"x","conflict",1', "1,[]", '"labels","discard","x",1']
    texts = ["", "[" * 9999, "{}", *(f'["w",1,"eve",0,["docs",{one}]]' for one in writes)]
    for text in texts:
        ada.generation.document.commit(text, 0)
    ada.plan["docs"].update(status="done")

    assert bob.merge(send(ada)) == len(texts)
    assert (bob.digest(), bob.conflicts()) == (ada.digest(), [])


@pytest.mark.long
@pytest.mark.has_long_form
def test_forged_deltas_do_not_stop_a_replica() -> None:
    """They pass both checksums, so they reach the native decoder."""
    runs = 3000 if FULL else 150
    command = [sys.executable, "-m", "tests.coordination.plans.fuzz_deltas", "0", str(runs)]
    root = Path(__file__).parents[3]
    done = subprocess.run(command, cwd=root, capture_output=True, check=False)

    assert done.returncode == 0, done.stderr[-2000:]
    assert runs / 2 < int(done.stdout) < runs


@pytest.mark.parametrize("writes_text", [True, False])
@pytest.mark.parametrize("claim", ["follows", "follows and repeats", "is"])
def test_a_delta_that_names_future_edits_of_a_replica_harms_only_itself(
    claim: str, *, writes_text: bool
) -> None:
    """While such a delta waits, loro takes no edit of that peer, but ada must go on editing.

    bob must not apply it when ada has made that many edits, and no honest edit may be lost.
    """
    (ada, bob), (twin, _), eve = pair(), pair(), new_replica("eve")  # twin has the peer of ada
    peer, eves_peer = twin.generation.document.peer, eve.generation.document.peer
    known = twin.generation.document.clock()
    for _ in range(5):
        twin.plan.counter("forged").add(1)
    last = twin.generation.next_counter
    eve.merge([twin.full_delta()])
    eve.plan["docs"].update(status="forged")
    since, until = {
        "follows": ({}, {eves_peer: 1}),
        "follows and repeats": ({}, {eves_peer: 1, **known}),
        "is": ({peer: last - 1}, {peer: last}),
    }[claim]
    forged = eve.generation.delta(since, until)
    counter = bob.plan.counter("n")
    counter.add(100)
    late = send(bob)
    counter.add(100)
    ada.plan.counter("n").add(1)  # unsent when the forged delta arrives
    ada.merge([forged, *send(bob)])
    bob.merge([forged])

    if writes_text:
        ada.plan["docs"].text.append("!")
    for _ in range(10):
        ada.plan.counter("n").add(1)
    ada.merge(late)
    assert ada.plan.counter("n").value == 211
    ada.rebase(None, [bob.full_delta(), forged])  # as after a lost connection
    exchange(ada, bob)
    counter.add(100)
    exchange(ada, bob)

    assert ada.plan.counter("n").value == counter.value == 311
    assert bob.plan["docs"].description == "one two three" + "!" * writes_text
    assert bob.plan["docs"].status != "forged"
    assert new_replica("new", snapshot=ada.snapshot()).plan.to_dict() == bob.plan.to_dict()


def test_a_damaged_snapshot_changes_nothing() -> None:
    """One bad item in an intact snapshot harms only itself."""
    ada, bob = pair()
    data = ada.snapshot()
    base = read_snapshot(data)
    for bad in (data[:-1], data[:50] + data[51:], b"x", replace(base, texts=b"loro").pack()):
        with pytest.raises(UnrecognizedData, match="damaged"):
            bob.rebase(bad)

    assert bob.digest() == ada.digest()
    bob.rebase(replace(base, lines={"bad": b"[[1]]", **base.lines}).pack())
    assert ("bad" in bob.plan, bob.plan.to_dict()) == (False, ada.plan.to_dict())


def test_the_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says what to install."""
    monkeypatch.setitem(sys.modules, "loro", None)

    with pytest.raises(InvalidSetting, match=r"coordq\[plans\]"):
        new_replica("ada")


def update(**values: Any) -> Callable[[PlanView], object]:
    return lambda plan: plan["docs"].update(role="valid", **values)


EDIT = "invalid-plan-edit"
BAD_INPUTS = [
    (lambda plan: plan.add("a/b"), "invalid-name", "item name 'a/b'"),
    (lambda plan: plan.add("docs"), EDIT, "already"),
    (lambda plan: plan.remove("no"), "plan-item-not-found", "no item 'no'"),
    (lambda plan: plan.history([]), "plan-item-not-found", "no item []"),
    (lambda plan: plan.map(1), "invalid-name", "not a string"),
    (lambda plan: plan.set("s").add([]), EDIT, "1 to 200 characters"),
    (lambda plan: plan.counter("n").add(float("nan")), EDIT, "2**53"),
    (lambda plan: plan.counter("n").add(10**5000), EDIT, "this int"),
    (lambda plan: plan.register("r").set({1: 2}), EDIT, "string keys"),
    (lambda plan: plan["docs"].text.delete(10, 4), EDIT, "within its 13 characters"),
    (lambda plan: plan.compare(1, 2), "invalid-input", "two changes"),
    (update(staus="done"), EDIT, "did you mean 'status'"),
    (update(progress=101), EDIT, "0 to 100"),
    (update(progress=True), EDIT, "0 to 100"),
    (update(priority="urgent"), EDIT, "critical, high"),
    (update(estimate="soon"), EDIT, "duration"),
    (update(title="x" * 1001), EDIT, "1,000 characters"),
    (update(description="\ud800"), EDIT, "valid text"),
    (update(description="x" * 2**20), "payload-too-large", "262,144"),
    (update(labels="abc"), EDIT, "list of strings"),
    (update(fields={"a": b""}), EDIT, "JSON"),
    (update(fields={"": 1}), EDIT, "a key of"),
    (update(reads=["no"]), "plan-item-not-found", "no item 'no'"),
    (update(reads=["docs"]), EDIT, "another item"),
]


@pytest.mark.parametrize(("call", "code", "message"), BAD_INPUTS)
def test_bad_input_changes_nothing(call: Any, code: str, message: str) -> None:
    """Not even the valid part of the edit is made."""
    ada, bob = pair()
    with pytest.raises(CoordqError) as caught:
        call(ada.plan)

    assert caught.value.code == code
    assert message in caught.value.message
    assert (ada.unsent, ada.digest()) == (0, bob.digest())


def test_an_edit_of_several_items_is_repeated_after_a_trim() -> None:
    """The writes to all of its items are made again, not only those to the first."""
    ada, bob = pair()
    ada.plan.add("tests")
    exchange(ada, bob)
    bob.plan.update({"docs": {"progress": 40}, "tests": {"progress": 60}})
    trim(ada, bob)
    exchange(ada, bob)

    assert [item.progress for item in ada.plan] == [40, 60]
    assert sides(ada) == []


def test_adding_one_item_does_not_carry_an_edit_into_the_successor_of_another() -> None:
    """The edit was meant for the item that was removed, also when it is repeated after a trim."""
    ada, bob = pair()
    bob.plan.update({"tests": {}, "docs": {"assignee": "bob"}})
    ada.plan.remove("docs")
    ada.plan.add("docs")
    trim(ada, bob)
    exchange(ada, bob)

    assert ("tests" in ada.plan, ada.plan["docs"].assignee) == (True, None)
    assert sides(ada) == [("not-repeated", "assignee", None, "ada", "bob", "bob")]


def test_items_of_one_edit_have_the_same_order_on_all_replicas() -> None:
    """It must not depend on whether a concurrent addition of one of them has arrived first."""
    ada, bob = pair()
    ada.plan.update({"x": {}, "y": {}})
    bob.plan.counter("ticks").add()  # so that the next edit sorts after that of ada
    bob.plan.add("y")
    exchange(ada, bob)

    assert ada.plan.ids() == bob.plan.ids() == ["docs", "x", "y"]


def test_two_cycles_of_one_edit_are_both_reported() -> None:
    """Conflicts are reported once for each id, so the two need different ones."""
    ada, bob = pair()
    ada.plan.update({"a": {"after": ["b"]}, "c": {"after": ["d"]}})
    bob.plan.update({"b": {"after": ["a"]}, "d": {"after": ["c"]}})
    ada.merge([bob.full_delta()])

    assert [one.kept for one in ada.take_conflicts()] == [["a", "b"], ["c", "d"]]


MORE_BAD_INPUTS = {
    "a field for after": (update(depends_on=["x"]), "did you mean 'after'"),
    "a synonym of done": (update(status="Completed"), "give 'done'"),
    "a status that is no name": (update(status="a b"), "a name such as"),
    "a status that is no text": (update(status=1), "a name such as"),
    "a role that is no name": (lambda plan: plan["docs"].update(role="a b"), "give a name"),
    "after itself": (update(after=["docs"]), "other items"),
    "a number as description": (update(description=1), "give a string"),
    "a number for labels": (update(labels=1), "list of strings"),
    "a number among labels": (update(labels=["a", 1]), "list of strings"),
    "a list for fields": (update(fields=["a"]), "give a dict"),
    "a number as key": (update(fields={1: 1}), "a key of"),
    "a key that is not valid text": (update(fields={"\ud800": 1}), "valid text"),
    "a nested key that is not valid text": (update(fields={"a": {"\ud800": 1}}), "valid text"),
    "nested bytes": (update(fields={"a": {"b": [b""]}}), "JSON"),
    "65 bits": (update(fields={"a": -(2**64)}), "64 bits"),
    "33 levels": (update(fields={"a": json.loads("[" * 33 + "]" * 33)}), "32 levels"),
    "a read of no field": (lambda plan: plan.add("new", reads=["docs/staus"]), "'item/field'"),
    "a number to insert": (lambda plan: plan["docs"].text.insert(0, 0), "give a string"),
    "a position before the text": (lambda plan: plan["docs"].text.insert(-1, "a"), "within its"),
}


@pytest.mark.parametrize(("call", "message"), MORE_BAD_INPUTS.values(), ids=MORE_BAD_INPUTS)
def test_a_value_that_does_not_fit_its_field_is_explained(call: Any, message: str) -> None:
    """The error says what to give instead."""
    ada, _ = pair()

    with raises_code(EDIT, match=message):
        call(ada.plan)
    assert ada.unsent == 0


@pytest.mark.parametrize(
    "edit",
    [
        [1.0, 0, ["docs", "title", "set", "a"]],
        [0, 0, ["docs", "title", "set", "a"]],
        [1, 0.5, ["docs", "title", "set", "a"]],
        [1, -1, ["docs", "title", "set", "a"]],
        [1, 0, ["a b", "title", "set", "a"]],
        [1, 0, ["tree/a", "fields.a", "set", 1]],
        [1, 0, ["docs", "title", "add", "a"]],
        [1, 0, ["docs", "title", "increment", 1]],
        [1, 0, ["docs", "title", "rotate", "a"]],
        [1, 0, ["docs", "description", "set", 1, [""]]],
        [1, 0, ["docs", "description", "set", "a", [1]]],
        [1, 0, ["docs", "description", "set", "a", ["\ud800"]]],
        [1, 0, ["docs", "description", "set", "a", ["", ""]]],
    ],
    ids=ascii,
)
def test_a_received_edit_is_checked_like_a_local_one(edit: list[Any]) -> None:
    """Any process with access to Redis can write one."""
    ada, bob = pair()
    number, at_ms, write = edit
    ada.generation.document.commit(json.dumps(["w", number, "eve", at_ms, write]), 0)

    assert bob.merge([ada.full_delta()]) == 1
    assert bob.digest() == ada.digest()


def test_a_write_that_changes_nothing_is_no_edit() -> None:
    """It could win against a concurrent change. But True is not 1."""
    ada, bob = pair()
    docs = ada.plan["docs"]
    docs.fields["n"] = 1
    exchange(ada, bob)

    docs.update(title="Write the guide", description="one two three", fields={"n": 1})
    docs.labels.discard("missing")
    docs.text.append("")
    assert ada.unsent == 0

    docs.fields["n"] = True
    assert docs.fields["n"] is True


def test_an_update_replaces_labels_and_restores_defaults() -> None:
    """A label that is given again stays."""
    docs = pair()[0].plan["docs"]

    docs.update(labels=["old", "new"], description=None, role="")

    assert (list(docs.labels), docs.description, docs.role) == (["new", "old"], "", "")


def test_handles_answer_odd_questions_like_python_collections() -> None:
    """A shared value is no item, and an item is equal only to itself in the same replica."""
    ada, bob = pair()
    docs, other = ada.plan["docs"], ada.plan.add("other", fields={"1": 1})
    odd: Any = [1]

    assert [one in ada.plan for one in ("docs", "map/m", odd)] == [True, False, False]
    assert [one in docs.labels for one in ("old", "new", odd)] == [True, False, False]
    assert odd[0] not in other.fields
    assert [docs == one for one in (ada.plan["docs"], other, bob.plan["docs"], "docs")] == [
        True,
        False,
        False,
        False,
    ]
    with pytest.raises(KeyError):
        del other.fields["missing"]


def test_the_handle_of_a_removed_item_refuses_edits() -> None:
    """They would be lost without a word."""
    ada, _ = pair()
    docs = ada.plan["docs"]
    ada.plan.remove(docs)

    with raises_code("plan-item-not-found"):
        docs.update(status="done")


def test_unsent_edits_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that is offline for long must not fill the memory."""
    monkeypatch.setattr(replica, "UNSENT_MAX", 2)
    counter = (ada := new_replica("ada")).plan.counter("n")
    counter.add()
    counter.add()

    with pytest.raises(Refused, match="Call sync"):
        counter.add()
    send(ada)
    counter.add()
    assert counter.value == 3


@pytest.mark.parametrize("trims", [0, 1, 2])
def test_changes_are_ordered_by_what_their_writers_had_seen(trims: int) -> None:
    """The answers are the same before a trim and after it."""
    ada, bob, cy = (new_replica(name) for name in ("ada", "bob", "cy"))

    def change(writer: replica.Replica, name: str) -> PlanChange:
        return writer.plan.history(writer.plan.add(name))[0]

    first, second = change(ada, "first"), change(ada, "second")
    early, alone = change(bob, "early"), change(cy, "alone")
    exchange(ada, bob, cy)
    answer, unseen = change(bob, "answer"), change(ada, "unseen")
    exchange(ada, bob, cy)
    for _ in range(trims):
        trim(ada, bob, cy)
    last = change(cy, "last")
    exchange(ada, bob, cy)
    compare = ada.plan.compare

    assert compare(first, first) == "same"
    for earlier, later in ((first, second), (second, answer), (alone, unseen), (answer, last)):
        assert (compare(earlier, later), compare(later, earlier)) == ("before", "after")
    for one, other in ((first, early), (alone, early), (answer, unseen)):
        assert compare(one, other) == compare(other, one) == "concurrent"


def test_changes_of_different_generations_are_ordered_by_them() -> None:
    """The writer of the older one has made no edit in the newer."""
    ada, bob = pair()
    trim(ada, bob)
    bob.plan.add("later")
    trim(bob, ada)
    (older, *_), (newer,) = ada.plan.history("docs"), ada.plan.history("later")

    assert (ada.plan.compare(older, newer), ada.plan.compare(newer, older)) == ("before", "after")


def test_a_change_that_has_not_arrived_has_no_known_order() -> None:
    """Nor has one that stands for edits which a trim has dropped."""
    ada, bob = pair()
    known = ada.plan.history("docs")[0]
    not_a_change: Any = "docs"

    for other in (bob.plan.history(bob.plan.add("unsent"))[0], replace(known, edit="")):
        assert ada.plan.compare(known, other) == ada.plan.compare(other, known) == "unknown"
    with raises_code("invalid-input", match="two changes"):
        ada.plan.compare(known, not_a_change)


def test_a_read_is_stale_when_its_source_is_removed_and_ends_with_its_reader() -> None:
    """A field without a value is not the same as no item."""
    ada, _ = pair()
    reader = ada.plan.add("reader", reads=["docs/assignee"])
    was_stale = reader.stale

    ada.plan.remove("docs")
    assert (was_stale, reader.stale) == (False, True)

    ada.plan.remove(reader)
    assert ada.conflicts() == []


def test_titles_are_similar_from_three_shared_words_of_four() -> None:
    """One shared word fewer is no hint."""
    ada = new_replica("ada")
    titles = [
        "export billing report",
        "export billing report daily",
        "export billing archive nightly",
    ]
    ada.plan.update({f"i{n}": {"title": title} for n, title in enumerate([*titles, "export"])})
    ada.plan.add("longer", title="export billing report weekly europe asia")

    assert [{one.item, one.other} for one in ada.conflicts()] == [{"i0", "i1"}]


@pytest.mark.parametrize("text", [1, "\ud800"], ids=["a number", "a surrogate"])
def test_an_item_of_a_snapshot_with_a_bad_text_is_left_out(text: object) -> None:
    """Printing or storing it would fail in every reader."""
    base = read_snapshot(pair()[0].snapshot())
    line = json.loads(base.lines["docs"])
    line[3] = text

    damaged = replace(base, lines={"docs": json.dumps(line).encode()}).pack()

    assert "docs" not in new_replica("cy", snapshot=damaged).plan


def test_good_deltas_in_any_order_survive_a_forged_one_in_their_batch() -> None:
    """It claims to come from the receiver, which fails the whole batch at first."""
    (ada, bob), (twin, _) = pair(), pair()
    good = []
    for _ in range(3):
        bob.plan.counter("n").add()
        good += send(bob)
    twin.plan.counter("n").add(100)

    assert ada.merge([good[2], *send(twin), good[0]]) == 1
    assert (ada.plan.counter("n").value, bool(ada.generation.document._waiting)) == (1, True)
    assert ada.merge([good[1]]) == 0
    assert (ada.plan.counter("n").value, bool(ada.generation.document._waiting)) == (3, False)

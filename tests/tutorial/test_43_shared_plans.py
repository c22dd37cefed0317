"""Chapter 43: a plan that two agents edit, while one of them is cut off.

    pip install 'coordq[plans]'

Each agent opens a replica, usually in a process of its own. Edits are local at once, and travel in
the background. `go_offline` stands in for a broken network here; a real cut needs no call.
"""

from __future__ import annotations

import pytest

from coordq import Client

pytestmark = pytest.mark.integration


def test_two_agents_share_a_plan(client: Client) -> None:
    """`sync` waits until Redis has my edits and I have all others. `watch` yields changes."""
    with (
        client.plans.open("release", me="ada") as ada,
        client.plans.open("release", me="bob") as bob,
    ):
        ada.add("docs", title="Write the guide", priority="high")
        ada.sync()
        bob.sync()
        changes = ada.watch()

        bob["docs"].update(assignee="bob")

        change = next(changes)
        assert (change.item, change.field, change.by) == ("docs", "assignee", "bob")
        assert ada.history("docs")[-1].value == "bob"


def test_one_is_cut_off_and_returns(client: Client) -> None:
    """Labels and counters merge. Of two values for one field one is kept, and that is reported."""
    with (
        client.plans.open("release", me="ada") as ada,
        client.plans.open("release", me="bob") as bob,
    ):
        bob.go_offline()
        bob["docs"].update(status="blocked")
        bob["docs"].labels.add("needs-review")
        bob["docs"].counter("minutes").add(15)
        ada["docs"].update(status="done")
        ada["docs"].counter("minutes").add(30)
        ada.sync()

        bob.go_online()
        ada.sync()

        assert ada.digest() == bob.digest()
        assert "needs-review" in ada["docs"].labels
        assert ada["docs"].counter("minutes").value == 45
        (conflict,) = ada.conflicts()
        assert {conflict.kept, conflict.lost} == {"done", "blocked"}
        assert conflict.kept == bob["docs"].status


def test_one_returns_after_the_history_was_trimmed(client: Client) -> None:
    """Its edits are repeated, except where the field has changed: old news does not win."""
    with (
        client.plans.open("release", me="ada") as ada,
        client.plans.open("release", me="bob") as bob,
    ):
        bob.go_offline()
        bob["docs"].update(progress=40, title="Write the user guide")
        ada["docs"].update(progress=70)
        ada.trim()  # happens by itself after 5,000 edits

        bob.go_online()

        assert (bob["docs"].progress, bob["docs"].title) == (70, "Write the user guide")
        conflict = ada.conflicts()[-1]
        assert (conflict.kind, conflict.lost, conflict.lost_by) == ("not-repeated", 40, "bob")


def test_shared_values_need_no_items(client: Client) -> None:
    """A register, a map, a set and a counter hold the state of an application."""
    for name in ("ada", "bob"):
        with client.plans.open("crawler", me=name) as state:
            state.register("last").set(name)
            state.map("depths")[name] = 3
            state.set("visited").add(f"/{name}")
            state.counter("pages").add(1)

    assert state.register("last").get() == "bob"
    assert dict(state.map("depths")) == {"ada": 3, "bob": 3}
    assert set(state.set("visited")) == {"/ada", "/bob"}
    assert state.counter("pages").value == 2

"""A reviewer finishes its claim with a rejection, and the rejected work is never merged."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Plan
from coordq.coordination.plans.tasks._sync.rejection import finish_with_rejection
from coordq.engine import scripts
from coordq.errors import Conflict, InvalidInput, PayloadTooLarge, RedisUnreachable, StaleClaim
from tests.coordination.plans.plan_fleet import PlanFleet, do_the_rest, take
from tests.fixtures.commands import Shell
from tests.proxy import LossyProxy
from tests.servers import Server

pytestmark = pytest.mark.integration

ALL_AGAIN = ["build", "test", "review", "merge"]


def test_a_rejection_repeats_the_work_up_to_the_review(fleet: PlanFleet, ada: Plan) -> None:
    """The claim decides which item is the review, although the lead has reassigned that item."""
    review = take(fleet.open("rita"))
    ada.refresh()
    ada["review"].update(assignee="ada")
    ada.sync()

    review.finish("No test", reject="build")

    assert fleet.client.tasks.result(review.id) == {"rejected": "build", "reason": "No test"}
    build = take(ada)
    assert build.predecessor()["reason"] == "No test"
    build.finish()
    assert do_the_rest(ada) == ALL_AGAIN[1:]


def test_a_repeat_changes_nothing(fleet: PlanFleet, ada: Plan) -> None:
    """It is not mistaken for an approval or for another rejection."""
    review = take(fleet.open("rita"))
    review.finish("No test", reject="build")
    assert do_the_rest(ada) == ALL_AGAIN

    fleet.client.tasks.claimed(review.token).finish("No test", reject="build")
    for reason, item in [("No test", None), ("No test", "test"), ("Too slow", "build")]:
        with pytest.raises(StaleClaim, match="with another result"):
            review.finish(reason, reject=item)

    assert do_the_rest(ada) == []


def test_racing_repeats_send_the_work_back_once(fleet: PlanFleet, ada: Plan) -> None:
    """A client repeats a call that is only slow."""
    token = take(fleet.open("rita")).token
    claims = [fleet.client.tasks.claimed(token) for _ in range(4)]

    with ThreadPoolExecutor(len(claims)) as pool:
        list(pool.map(lambda claim: claim.finish("No test", reject="build"), claims))

    assert do_the_rest(ada) == ALL_AGAIN
    assert [item.round for item in ada] == [2, 2, 2, 1]


@pytest.mark.parametrize("then", ["repeats", "dies"])
@pytest.mark.parametrize("lost", ["plans/exchange", "tasks/finish"])
def test_a_call_that_is_cut_off_starts_no_later_item(
    fleet: PlanFleet, ada: Plan, redis_server: Server, proxy: LossyProxy, *, lost: str, then: str
) -> None:
    """Either the edit or the end of the claim never arrives. The builder carries on meanwhile."""
    token = take(fleet.open("rita")).token
    script = redis_server.ask("SCRIPT", "LOAD", scripts.load(lost).source)
    with coordq.connect(proxy.url, namespace=fleet.namespace, redis_timeout=1) as client:
        claim = client.tasks.claimed(token)
        proxy.drop_request(script, times=10**6)
        with pytest.raises(RedisUnreachable):
            claim.finish("No test", reject="build")
    done = do_the_rest(ada)
    assert done == ([] if lost == "plans/exchange" else ["build", "test"])

    review = fleet.client.tasks.claimed(token)
    if then == "repeats":
        review.finish("No test", reject="build")
    else:
        cursor = fleet.client.plans.wait("p", timeout=0).cursor
        review.beat(0.1)
        assert fleet.client.plans.wait("p", after=cursor, timeout=60).events

    was_sent_back = done or then == "repeats"
    assert done + do_the_rest(ada) == (ALL_AGAIN if was_sent_back else ["review", "merge"])


@pytest.mark.parametrize(
    ("reason", "options", "message"),
    [
        ("No test", {"reject": "biuld"}, "that it comes after: build, test"),
        ("No test", {"reject": "merge"}, "cannot reject 'merge'"),
        ("No test", {"reject": "review"}, "cannot reject 'review'"),
        ("No test", {"reject": ""}, "cannot reject ''"),
        ("No test", {"reject": ["build"]}, "cannot reject"),
        ("No test", {"reject": "build", "cost": -1}, "cost"),
        (" ", {"reject": "build"}, "needs a reason"),
        ({"faults": 1}, {"reject": "build"}, "needs a reason"),
        pytest.param("x" * 300_000, {"reject": "build"}, "the limit is", id="long"),
    ],
)
def test_a_refused_rejection_leaves_the_claim_held(
    fleet: PlanFleet, ada: Plan, reason: object, options: dict[str, Any], message: str
) -> None:
    """The reviewer can correct the call."""
    review = take(fleet.open("rita"))

    with pytest.raises((InvalidInput, PayloadTooLarge), match=message):
        review.finish(reason, **options)

    assert do_the_rest(ada) == []
    review.finish("No test", reject="build")
    assert do_the_rest(ada) == ALL_AGAIN


def test_a_review_is_not_finished_unless_its_edit_took_effect(fleet: PlanFleet, ada: Plan) -> None:
    """A stale copy of the task's state can keep an edit from repeating the review."""
    review = take(fleet.open("rita"))

    with pytest.raises(Conflict, match="Repeat the call"):
        finish_with_rejection(review, "build", "No test", update=lambda _plan, _items: None)

    assert do_the_rest(ada) == []


def test_a_lost_claim_rejects_nothing(fleet: PlanFleet, ada: Plan) -> None:
    """Another reviewer has the item now."""
    rita = fleet.open("rita")
    earlier = take(rita)
    earlier.release()
    take(ada).finish("approved")

    with pytest.raises(StaleClaim):
        earlier.finish("No test", reject="build")

    assert do_the_rest(ada) == ["merge"]


def test_a_second_reviewer_adds_its_reason(fleet: PlanFleet, ada: Plan) -> None:
    """Both reviews are repeated."""
    ada.update({"audit": {"after": ["test"]}, "merge": {"after": ["review", "audit"]}})
    review, audit = take(ada, "review"), take(ada, "audit")

    review.finish("No test", reject="build")
    audit.finish("Unsafe", reject="build")

    assert fleet.client.plans.get("p")["build"].reason == "No test\nUnsafe"
    assert sorted(do_the_rest(ada)) == sorted([*ALL_AGAIN, "audit"])


@pytest.mark.parametrize("approves", ["before", "after"])
def test_a_merge_needs_every_review_of_the_last_build(ada: Plan, approves: str) -> None:
    """An item that does not lead to the merge keeps its outcome."""
    ada.update({"audit": {"after": ["test"]}, "merge": {"after": ["review", "audit"]}})
    ada.update({"announce": {"after": ["test"]}})
    take(ada, "announce").finish()
    review, audit = take(ada, "review"), take(ada, "audit")

    if approves == "before":
        audit.finish("Safe")
    review.finish("No test", reject="build")
    if approves == "after":
        audit.finish("Safe")

    again = do_the_rest(ada)
    assert (sorted(again), again[-1]) == (sorted([*ALL_AGAIN, "audit"]), "merge")


def test_the_claimant_of_an_items_task_can_reject(fleet: PlanFleet, ada: Plan) -> None:
    """The claim comes from a queue. A task that only claims to be an item cannot reject."""
    ada["review"].update(task="review")
    ada.start("review")
    fleet.client.tasks.enqueue("forged", {"plan": "p", "item": "review"})
    review = fleet.client.tasks.claim(me="rita", names=["review"])
    forged = fleet.client.tasks.claim(me="rita", names=["forged"])
    assert review
    assert forged

    with pytest.raises(InvalidInput, match="not an item of a plan"):
        forged.finish("No test", reject="build")
    review.finish("No test", reject="build")

    assert [item.round for item in fleet.client.plans.get("p")] == [2, 2, 2, 1]


def test_a_shell_rejects_with_one_command(fleet: PlanFleet, ada: Plan, shell: Shell) -> None:
    """A failure cannot reject anything."""
    review = take(fleet.open("rita"))
    reject = "task", "finish", review.token, "--reject", "build"

    assert shell(*reject).exit_code == shell(*reject, "--error", "No test").exit_code == 2
    for _ in range(2):
        assert shell.line(*reject, "--text", "No test") == f"{review.id}: rejected build"

    assert do_the_rest(ada) == ALL_AGAIN

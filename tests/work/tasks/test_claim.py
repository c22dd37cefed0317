"""tasks/claim returns the most urgent ready tasks, with a lease and an increasing fence."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.engine.call import Call
from coordq.errors import UnrecognizedData
from coordq.work.tasks.calls import claim
from coordq.work.tasks.options.builtin_names import DJANGO_TASK
from coordq.work.values.payload import dump_args
from tests.raising import raises_code
from tests.work.shard_client import CLAIMANT, ShardClient, claim_request, task_request

pytestmark = pytest.mark.integration


def test_a_claim_starts_the_first_attempt(shard: ShardClient) -> None:
    """The worker gets all that it needs to run the task."""
    task_id = shard.enqueue("job", {"n": 1}, timeout=5, headers={"trace": "a b"})

    taken = shard.claim_only()

    assert (taken.id, taken.version, taken.attempt, taken.crashes) == (task_id, 2, 1, 0)
    assert (taken.name, taken.queue, taken.args) == ("job", "default", b'{"n":1}')
    assert (taken.spec.timeout_ms, taken.spec.headers) == (5000, {"trace": "a b"})
    assert taken.key == f"{task_id}|{taken.fence}"


def test_the_record_names_the_worker(shard: ShardClient) -> None:
    """It names the worker and the child process, but not the fetcher."""
    task_id = shard.enqueue()
    shard.claim_only(claimant="w7/2.1:b")

    task = shard.task(task_id)

    assert (task.state.value, task.worker) == ("running", "w7/2.1")
    assert 30_000 < (task.lease_left_ms or 0) <= 60_000


def test_a_claimed_task_belongs_to_one_worker(shard: ShardClient) -> None:
    """No other claim gets it."""
    shard.enqueue()
    shard.claim_only()

    assert shard.claim(10, claimant="w2/1:a").claims == ()


def test_a_worker_gets_no_more_than_it_asked_for(shard: ShardClient) -> None:
    """The reply says that there are more."""
    for _ in range(5):
        shard.enqueue()

    claimed = shard.claim(2)

    assert (len(claimed.claims), claimed.more) == (2, True)
    assert (len(shard.claim(10).claims), shard.claim(10).more) == (3, False)


def test_fences_increase_with_every_claim(shard: ShardClient) -> None:
    """Within a call, between calls, and when a task is claimed again."""
    for _ in range(3):
        shard.enqueue()
    first = shard.claim(2).claims
    shard.release(*first)
    second = shard.claim(3).claims

    fences = [each.fence for each in (*first, *second)]

    assert fences == sorted(set(fences))


@pytest.mark.quick
def test_fences_increase_after_the_counter_was_lost(shard: ShardClient) -> None:
    """A failover may lose the last seconds; then the clock gives the next value."""
    shard.enqueue()
    first = shard.claim_only()
    shard.execute("DEL", shard.key("fence"))
    shard.release(first)

    assert shard.claim_only().fence > first.fence


def test_fences_increase_after_the_clock_was_set_back(shard: ShardClient) -> None:
    """Then the counter gives the next value."""
    shard.enqueue()
    ahead = shard.now_ms() * 1000 + 10**12
    shard.execute("SET", shard.key("fence"), ahead)

    assert shard.claim_only().fence == ahead + 1


def test_an_invalid_counter_is_replaced(shard: ShardClient) -> None:
    """Data of another program must not strand tasks that have just left their ready list."""
    shard.enqueue()
    shard.execute("SET", shard.key("fence"), "junk")

    assert shard.claim_only().fence > 10**15


def test_a_counter_of_the_wrong_type_is_replaced(shard: ShardClient) -> None:
    """Tasks must not be stranded by it either."""
    shard.enqueue()
    shard.execute("RPUSH", shard.key("fence"), "junk")

    assert shard.claim_only().fence > 10**15


def test_a_repeated_claim_gets_the_same_tasks(shard: ShardClient) -> None:
    """If the reply was lost, the same nonce claims nothing more."""
    for n in range(4):
        shard.enqueue("job", {"n": n, "text": "x" * 3000 * n})
    once = shard.claim(2, nonce="a").claims

    again = shard.claim(2, nonce="a").claims

    assert again == once
    assert shard.queue().running == 2


def test_a_new_nonce_gets_new_tasks(shard: ShardClient) -> None:
    """Redis remembers only the last grant."""
    for _ in range(2):
        shard.enqueue()

    assert shard.claim(1, nonce="a").claims != shard.claim(1, nonce="b").claims


def test_a_repeated_claim_does_not_get_expired_claims(shard: ShardClient) -> None:
    """Another worker may run these tasks by now."""
    shard.enqueue()
    shard.enqueue()
    kept, lost = shard.claim(2, nonce="a").claims
    shard.expire_leases(lost)
    shard.reclaim_expired()

    assert shard.claim(2, nonce="a").claims == (kept,)


def test_a_repeated_claim_skips_unrecognized_records(shard: ShardClient) -> None:
    """Another program has overwritten one; the other task is still returned."""
    shard.audit_at_end = False
    spoilt = shard.enqueue()
    shard.enqueue()
    claims = shard.claim(2, nonce="a").claims
    shard.execute("SET", shard.key(f"t:{spoilt}"), "junk")

    assert shard.claim(2, nonce="a").claims == claims[1:]


def test_queues_are_served_in_the_requested_order(shard: ShardClient) -> None:
    """`--queues a,b` prefers a."""
    b, a = shard.enqueue(queue="b"), shard.enqueue(queue="a")

    assert [each.id for each in shard.claim(2, queues="a b").claims] == [a, b]


def test_a_claim_continues_with_the_next_queue(shard: ShardClient) -> None:
    """A worker is not left idle because of its preference."""
    for queue in "aab":
        shard.enqueue(queue=queue)

    assert [each.queue for each in shard.claim(3, queues="b a").claims] == ["b", "a", "a"]


def test_other_queues_are_left_alone(shard: ShardClient) -> None:
    """Their tasks are for other workers."""
    shard.enqueue(queue="other")

    assert shard.claim(10).claims == ()


def test_outdated_entries_are_skipped(shard: ShardClient) -> None:
    """Entries are hints: tasks that were cancelled, or claimed by id, are not claimed again."""
    gone, taken, wanted = (shard.enqueue() for _ in range(3))
    shard.cancel(gone)
    shard.claim_by_id(taken)

    assert [each.id for each in shard.claim(1).claims] == [wanted]


def test_a_task_with_two_entries_is_claimed_once(shard: ShardClient) -> None:
    """A task that was claimed by id and released has left its old entry behind."""
    task_id = shard.enqueue()
    shard.release(shard.claim_by_id(task_id))

    assert [each.id for each in shard.claim(10).claims] == [task_id]
    assert shard.claim(10).claims == ()


def test_a_task_with_three_entries_is_claimed_once(shard: ShardClient) -> None:
    """A call may read the list several times, and a second grant would be a second run."""
    task_id = shard.enqueue()
    for _ in range(3):
        shard.release(shard.claim_by_id(task_id))

    for want in (2, 3):
        claims = shard.claim(want).claims
        assert [each.id for each in claims] == [task_id]
        assert shard.execute("ZCARD", shard.key("lease")) == 1
        shard.release(*claims)
        shard.release(shard.claim_by_id(task_id))


def test_a_thousand_outdated_entries_do_not_block_a_claim(shard: ShardClient) -> None:
    """A call examines a limited number of entries, and says that there may be more."""
    orders = [task_request() for _ in range(500)] + [task_request() for _ in range(500)]
    for half in (orders[:500], orders[500:]):
        shard.enqueue_requests(half)
    for each in orders:
        shard.cancel(each.id)
    wanted = shard.enqueue()

    results = [shard.claim(1)]
    while results[-1].more and not results[-1].claims:
        results.append(shard.claim(1))

    assert len(results) > 1
    assert [each.id for each in results[-1].claims] == [wanted]


def test_an_unrecognized_record_becomes_a_dead_letter(shard: ShardClient) -> None:
    """Data of another program must not stop a worker."""
    shard.audit_at_end = False
    spoilt, fine = shard.enqueue(), shard.enqueue()
    shard.execute("SET", shard.key(f"t:{spoilt}"), "not ours")

    claims = shard.claim(10).claims

    assert [each.id for each in claims] == [fine]
    assert shard.execute("ZSCORE", shard.key("dead"), spoilt) is not None
    assert shard.event_kinds(spoilt)[-1] == "failed"
    assert shard.queue().ready == 0


def test_a_record_of_the_wrong_type_becomes_a_dead_letter(shard: ShardClient) -> None:
    """A list instead of a record is unrecognized, too."""
    shard.audit_at_end = False
    spoilt, fine = shard.enqueue(), shard.enqueue()
    shard.execute("DEL", shard.key(f"t:{spoilt}"))
    shard.execute("RPUSH", shard.key(f"t:{spoilt}"), "not ours")

    assert [each.id for each in shard.claim(10).claims] == [fine]
    assert shard.execute("ZSCORE", shard.key("dead"), spoilt) is not None


def test_a_missing_record_is_skipped(shard: ShardClient) -> None:
    """It was deleted by hand, and nothing is known of it."""
    shard.audit_at_end = False
    gone, fine = shard.enqueue(), shard.enqueue()
    shard.execute("DEL", shard.key(f"t:{gone}"))

    assert [each.id for each in shard.claim(10).claims] == [fine]


def test_a_malicious_record_is_read_quickly(shard: ShardClient) -> None:
    """A pattern that backtracks over half a megabyte of digits would block Redis."""
    shard.audit_at_end = False
    spoilt = shard.enqueue()
    shard.execute("SET", shard.key(f"t:{spoilt}"), "q" + "1" * 500_000)

    assert shard.claim(1).claims == ()


def test_missing_arguments_become_an_empty_object(shard: ShardClient) -> None:
    """The handler's validation then reports what is missing; the claim does not fail."""
    task_id = shard.enqueue("job", {"text": "x" * 3000})
    shard.execute("DEL", shard.key(f"p:{task_id}"))

    assert shard.claim_only().args == b"{}"
    shard.audit_at_end = False


def test_a_claim_returns_when_something_is_due(shard: ShardClient) -> None:
    """So the worker can wait instead of polling."""
    assert shard.claim(1).next_due_ms is None
    shard.enqueue(delay=30)

    assert 15_000 < (shard.claim(1).next_due_ms or 0) <= 30_000


def test_a_claim_reports_new_requirements(shard: ShardClient) -> None:
    """The worker then reads the routes again."""
    before = shard.claim(1).routes_version
    shard.enqueue(role="reader")

    assert shard.claim(1).routes_version > before


def test_a_lease_key_of_the_wrong_type_strands_no_task(shard: ShardClient) -> None:
    """The claim fails before a task has left its ready list."""
    task_id = shard.enqueue()
    shard.execute("SET", shard.key("lease"), "junk")
    before = shard.dump()

    with pytest.raises(UnrecognizedData):
        shard.claim(1)
    assert shard.dump() == before

    shard.execute("DEL", shard.key("lease"))
    assert shard.claim_only().id == task_id


def test_large_arguments_survive_a_retry(shard: ShardClient) -> None:
    """The record then has an outcome after the mark that stands for the arguments."""
    args = {"text": "x" * 3000}
    shard.enqueue("job", args)
    shard.finish_one(shard.claim_only(), "retry")

    assert shard.claim_only().args == dump_args("job", args)


def test_a_call_with_too_few_arguments_is_refused(shard: ShardClient) -> None:
    """The message names the missing ones, from the header of the script."""
    shard.execute("SCRIPT", "FLUSH")
    call: Call[Any] = Call("tasks/claim", 0, ("w", "n"), lambda reply: reply)

    with raises_code("script-error", match="without: want"):
        shard.run(call)


def test_claim_arguments_have_the_order_of_the_header() -> None:
    """Both scripts that claim take them in the same order."""
    who = claim_request(3, queues="a b", served=("x", "y"), nonce="n")

    assert who.args == (CLAIMANT, "n", 3, 60_000, "a b", " x y ")
    assert claim.claim(0, who).args == who.args


def test_a_new_task_with_two_entries_is_claimed_once(shard: ShardClient) -> None:
    """The fast path for new tasks must notice that too."""
    task_id = shard.enqueue()
    shard.execute("RPUSH", shard.key("ready:default:2job"), task_id)

    assert [one.id for one in shard.claim(5).claims] == [task_id]


def test_an_entry_that_is_no_id_is_not_claimed(shard: ShardClient) -> None:
    """Even if a record has that name: no worker could store its outcome."""
    shard.audit_at_end = False
    task_id = shard.enqueue()
    shard.execute("COPY", shard.key(f"t:{task_id}"), shard.key(f"t:{'Z' * 22}"))
    shard.execute("RPUSH", shard.key("ready:default:2job"), "Z" * 22)

    assert [one.id for one in shard.claim(5).claims] == [task_id]


@pytest.mark.parametrize("options", [{}, {"tenant": "acme"}], ids=str)
@pytest.mark.parametrize("fair", [True, False])
def test_a_missing_ready_list_does_not_hide_the_others(
    shard: ShardClient, options: dict[str, Any], *, fair: bool
) -> None:
    """The index still names it."""
    shard.audit_at_end = False
    shard.set_queue_options(fair=fair)
    shard.enqueue(**options)
    shard.execute("DEL", *(key for key in shard.keys_of_shard() if ":ready:" in key))
    assert shard.queue().ready == 1
    if not options:
        assert shard.claim().claims == ()
    other = shard.enqueue(tenant="globex")

    assert [one.id for one in shard.claim_all(5)] == [other]


def test_a_counter_too_large_to_count_on_is_replaced(shard: ShardClient) -> None:
    """Two claims would get the same fence."""
    shard.execute("SET", shard.key("fence"), 2**60)

    first, second = (shard.claim_by_id(shard.enqueue()) for _ in range(2))

    assert first.fence < second.fence < 2**53


@pytest.mark.parametrize("damage", [("DEL",), ("SET", "junk")])
def test_a_task_whose_timer_is_lost_has_its_whole_total_timeout(
    shard: ShardClient, damage: tuple[str, ...]
) -> None:
    """The claim must not fail, since it has already taken the task."""
    shard.audit_at_end = False
    task_id = shard.enqueue(total_timeout=90)
    shard.execute(damage[0], shard.key("due"), *damage[1:])

    assert shard.claim_by_id(task_id).total_left_ms == 90_000


@pytest.mark.parametrize("option", ["t=soon", "t=" + "9" * 20, "t=" + "9" * 13])
def test_a_damaged_result_ttl_does_not_lose_the_result(shard: ShardClient, option: str) -> None:
    """An error would also lose the other outcomes of the call."""
    shard.audit_at_end = False
    held = shard.claim_by_id(shard.enqueue())
    key = shard.key(f"t:{held.id}")
    shard.execute("SET", key, shard.execute("GET", key).replace(b"job", f"job {option}".encode()))

    assert shard.finish_one(held) == "ok"
    is_usable = len(option) == len("t=") + 13
    assert (shard.execute("TTL", key) > 600) is is_usable


@pytest.mark.parametrize("record", ["q1\nonly-a-queue\n{}", f"q{'1' * 16}\ndefault job\n{{}}"])
def test_an_almost_valid_record_becomes_a_dead_letter(shard: ShardClient, record: str) -> None:
    """It lacks a name, or has a version that cannot be counted on."""
    shard.audit_at_end = False
    shard.execute("SET", shard.key(f"t:{shard.enqueue()}"), record)

    assert (shard.claim().claims, shard.stats().dead_letters) == ((), 1)


@pytest.mark.parametrize("unknown_names", [0, 10])
def test_served_tasks_are_found_behind_many_other_names(
    shard: ShardClient, unknown_names: int
) -> None:
    """In their order, whether the index or the worker's list of names is the shorter one."""
    shard.enqueue_requests([task_request(f"other-{n}", priority="critical") for n in range(40)])
    shard.set_queue_options(strict_priority=True)
    low, normal = shard.enqueue("a", priority="low"), shard.enqueue("b", tenant="acme")
    served = ["a", "b", *(f"unknown-{n}" for n in range(unknown_names))]

    assert [one.id for one in shard.claim_all(5, served=served)] == [normal, low]


def test_one_handler_serves_all_tasks_of_django(shard: ShardClient) -> None:
    """Their names are the paths of functions, which no worker declares."""
    route = f"shop.ship@{DJANGO_TASK}"
    held = shard.claim_by_id(shard.enqueue("shop.ship", role=DJANGO_TASK))

    assert held.handler_name == DJANGO_TASK
    assert claim.can_serve(route, [DJANGO_TASK], DJANGO_TASK, ())
    assert not claim.can_serve(route, ["shop.ship"], DJANGO_TASK, ())

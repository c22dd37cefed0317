"""The fast path for plain tasks leaves the same data and replies as the general one.

The scripts run twice on a real server: as they are, and with the fast path switched off. Both
read the time from a key, so that equal calls write equal bytes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from coordq.base import clock
from coordq.base.ids import new_id
from coordq.engine import keys, scripts
from coordq.engine.call import Call
from coordq.engine.codes import LIMIT_POLICY
from coordq.work.tasks.calls import cancel, claim, enqueue, finish
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.forms import by_form
from tests.work.shard_client import ERROR, claim_request, task_request

pytestmark = pytest.mark.integration

SWITCHES = {
    "tasks/enqueue": ("function enqueue_plain(values, first)", "\nlocal groups = "),
    "tasks/claim": ("function claim_plain(request)", "\nlocal more = 0"),
    "tasks/finish": ("function finish_plain(values, first, release)", "\nlocal statuses = "),
}
"""The function of each fast path, and the start of a line that only the general path reaches."""
SERVED = ("job", "second", "third")
OPTIONS: list[dict[str, Any]] = [
    *[{}] * 12,
    {"reply_to": "m1"},
    {"reply_to": "m2", "result_ttl": 60},
    {"max_attempts": 2, "timeout": 5, "headers": {"a": "b"}, "result_ttl": 0},
    {"priority": "high"},
    {"queue": "other"},
    {"name": "unserved"},
    {"name": "second"},
    {"role": "writer"},
    {"tenant": "acme"},
    {"delay": 3},
    {"expires": 60},
    {"total_timeout": 60},
    {"unique": "key"},
    {"args": {"text": "x" * 3000}},
    {"limits": ["unused"]},
]
OUTCOMES = [
    *[("succeeded", b"1")] * 12,
    ("succeeded", b'"%s"' % (b"x" * 3000)),
    ("retry", ERROR),
    ("failed", ERROR),
    ("release", b""),
]
SETTINGS = ["1 0 0 0 0", "0 1 0 0 0", "0 0 5 2 0", ""]
"""Paused, strict, bounded, none."""
READERS: dict[bytes, list[Any]] = {
    b"string": ["GET"],
    b"hash": ["HGETALL"],
    b"set": ["SMEMBERS"],
    b"list": ["LRANGE", 0, -1],
    b"zset": ["ZRANGE", 0, -1, "WITHSCORES"],
    b"stream": ["XRANGE", "-", "+"],
}

enqueues = st.tuples(st.just("enqueue"), st.sampled_from(OPTIONS), st.sampled_from([1, 1, 3, 70]))
wants = st.sampled_from([1, 2, 10, 100])
queue_orders = st.sampled_from(["default", "other default", "default other"])
claims = st.tuples(st.just("claim"), wants, queue_orders)
refills = st.sampled_from([0, 1, 2, 8, 9, 64])
finishes = st.tuples(st.just("finish"), st.sampled_from(OUTCOMES), wants, refills, queue_orders)
lists = st.fixed_dictionaries(
    {
        "name": st.sampled_from([*SERVED, "unserved"]),
        "priority": st.sampled_from(["high", "normal", "low"]),
        "queue": st.sampled_from(["default", "other"]),
    }
)
backlogs = st.lists(st.tuples(st.just("enqueue"), lists, st.sampled_from([1, 3, 20])), max_size=16)
others = st.one_of(
    st.tuples(st.sampled_from(["repeat", "cancel", "toggle_read_only"])),
    st.tuples(st.just("configure"), st.sampled_from(SETTINGS)),
    st.tuples(st.just("limit"), st.sampled_from(["unused", "unused", "task:job", "queue"])),
    st.tuples(st.just("wait"), st.sampled_from([1, 5000])),
)
steps = st.lists(st.one_of(enqueues, claims, finishes, others), min_size=8, max_size=25)


class BothPaths:
    """Makes each call in two namespaces, and compares what it returns and leaves."""

    def __init__(self, connection: redis.Redis, fault: tuple[str, str] = ("", "")) -> None:
        self.redis: Any = connection
        self.short_calls: Counter[str] = Counter()
        self._shas: dict[tuple[str, bool], str] = {}
        self._fault = fault

    def play(self, *chosen: tuple[Any, ...]) -> None:
        """Begins with empty namespaces, and takes steps: the name of a method and its arguments."""
        self._roots = [keys.root(new_id(), 0) for _ in range(2)]
        self._now_ms, self._ids = clock.now_ms() + 1000, list[str]()
        self._held: list[Claim] = []
        self._last: Call[Any] | None = None
        for name, *arguments in chosen:
            getattr(self, name)(*arguments)
        assert self._dump(self._roots[0]) == self._dump(self._roots[1])

    def delete_keys(self) -> None:
        """Otherwise each example would have to search the keys of all earlier ones."""
        for root in self._roots:
            if names := self.redis.keys(f"{root}*"):
                self.redis.unlink(*names)

    def _load(self, name: str, *, short: bool) -> str:
        if (name, short) not in self._shas:
            source = scripts.load(name).source
            source = source.replace("redis.call('TIME')", "redis.call('MGET', 'seconds', 'micros')")
            if name in SWITCHES and not short:
                fast_path = SWITCHES[name][0]
                assert source.count(fast_path) == 1
                source = source.replace(fast_path, f"{fast_path} do return nil end")
            elif name in SWITCHES:
                start = SWITCHES[name][1]
                assert source.count(start) == 1
                source = source.replace(start, f"\nredis.call('SET', 'general', 1){start}")
                source = source.replace(*self._fault)
            self._shas[name, short] = self.redis.script_load(source)
        return self._shas[name, short]

    def _run(self, call: Call[Any]) -> Any:
        self._last, replies = call, []
        seconds, ms = divmod(self._now_ms, 1000)
        self.redis.mset({"seconds": seconds, "micros": ms * 1000, "general": 0})
        for root, short in zip(self._roots, (True, False), strict=True):
            try:
                sha = self._load(call.script, short=short)
                replies.append(self.redis.evalsha(sha, 1, root, *call.args))
            except redis.ResponseError as error:
                replies.append(str(error))
        assert replies[0] == replies[1]
        self.short_calls[call.script] += self.redis.get("general") == b"0"
        return replies[0]

    def _dump(self, root: str) -> dict[bytes, Any]:
        """Every key with its value, and with its lifetime in steps of about a minute."""
        names = self.redis.keys(f"{root}*")
        facts, values = (self.redis.pipeline(transaction=False) for _ in range(2))
        for name in names:
            facts.type(name).ttl(name)
        found = facts.execute()
        for name, kind in zip(names, found[::2], strict=True):
            command, *rest = READERS[kind]
            values.execute_command(command, name, *rest)
        return {
            name[len(root) :]: (
                [fields for _, fields in value] if kind == b"stream" else value,
                ttl > 0 and (b"history" in name or b"minute-" in name or (ttl + 29) // 60 + 1),
            )
            for name, kind, ttl, value in zip(
                names, found[::2], found[1::2], values.execute(), strict=True
            )
        }

    def enqueue(self, options: dict[str, Any], amount: int) -> None:
        first = task_request(**options)
        requests = [first._replace(id=new_id()) for _ in range(amount)]
        self._ids += [request.id for request in requests]
        self._run(enqueue.enqueue_many(requests, on_full="wait"))

    def claim(self, want: int, queues: str = "default") -> None:
        call = claim.claim(0, claim_request(want, queues=queues, served=SERVED))
        self._held += call.read(self._run(call)).claims

    def finish(
        self, last: tuple[str, bytes], amount: int, want: int, queues: str = "default"
    ) -> None:
        """Ends some claims. All but the last one succeed."""
        held, self._held = self._held[:amount], self._held[amount:]
        outcomes = [TaskOutcome("succeeded", one.id, one.fence, b"null") for one in held[:-1]]
        outcomes += [TaskOutcome(last[0], one.id, one.fence, last[1], 1000) for one in held[-1:]]
        refill = claim_request(want, queues=queues, served=SERVED) if want else None
        call = finish.finish(0, outcomes, refill)
        self._held += call.read(self._run(call)).claimed.claims

    def repeat(self) -> None:
        """Repeats the last call, as after a lost reply."""
        if self._last:
            self._run(self._last)

    def cancel(self) -> None:
        if self._ids:
            self._run(cancel.cancel_task(self._ids.pop()))

    def wait(self, ms: int) -> None:
        self._now_ms += ms

    def configure(self, text: str) -> None:
        for root in self._roots:
            self.redis.hdel(f"{root}queue:default", "settings")
            if text:
                self.redis.hset(f"{root}queue:default", "settings", text)

    def pause_and_resume(self) -> None:
        sha = self._load("tasks/set_queue_options", short=True)
        for paused in ("1", "0"):
            unchanged = [""] * 5
            for root in self._roots:
                self.redis.evalsha(sha, 1, root, "default", paused, *unchanged, 1, "", f"n{paused}")

    def limit(self, name: str, definition: str = "0 0 0 b 2 q 0 0") -> None:
        for root in self._roots:
            self.redis.hset(f"{root}limits", name, f"{definition} {{}}")
            if f" {LIMIT_POLICY.ORDERED} " in definition:
                self.redis.sadd(f"{root}ordered-limits", name)

    def toggle_read_only(self) -> None:
        for root in self._roots:
            if not self.redis.delete(f"{root}read-only"):
                self.redis.set(f"{root}read-only", "by the test")


ONE_LIFE = (("enqueue", {"reply_to": "m"}, 1), ("claim", 5), ("finish", OUTCOMES[0], 1, 1))


@pytest.fixture
def connection(redis_url: str) -> Iterator[redis.Redis]:
    """A plain connection to the server."""
    with redis.Redis.from_url(redis_url, protocol=2) as opened:
        yield opened


@pytest.mark.has_long_form
def test_both_paths_leave_the_same_data(connection: redis.Redis) -> None:
    """Any order of calls gives equal replies and keys, and many of them take the fast path."""
    both = BothPaths(connection)

    @settings(
        max_examples=by_form(short=40, long=1500),
        deadline=None,
        phases=[Phase.generate],  # ids and times differ when an example is repeated
        suppress_health_check=list(HealthCheck),
    )
    @given(st.one_of(st.just([]), backlogs), steps)
    def check(backlog: list[tuple[Any, ...]], chosen: list[tuple[Any, ...]]) -> None:
        both.play(*backlog, *chosen)
        both.delete_keys()

    check()
    assert min(both.short_calls[name] for name in SWITCHES) >= 5


def test_a_plain_task_takes_the_fast_path_in_each_call(connection: redis.Redis) -> None:
    """Neither enqueue, claim nor finish reaches the general code, alone or in a batch."""
    both = BothPaths(connection)
    both.play(("limit", "unused"), *ONE_LIFE)
    assert both.short_calls == dict.fromkeys(SWITCHES, 1)
    both.play(("enqueue", OPTIONS[14], 70), ("claim", 66), ("finish", OUTCOMES[0], 66, 9))
    assert both.short_calls == {"tasks/enqueue": 1, "tasks/claim": 2, "tasks/finish": 2}


MIXED_BACKLOG = [
    ("enqueue", {"name": name, "priority": priority, "queue": queue}, 16)
    for queue in ("default", "other")
    for priority in ("low", "normal", "high")
    for name in SERVED
]


def test_a_refill_from_a_mixed_backlog_takes_the_fast_path(connection: redis.Redis) -> None:
    """An application usually has several task names, priorities and queues."""
    both = BothPaths(connection)

    both.play(*MIXED_BACKLOG, *[("finish", OUTCOMES[0], 8, 8, "other default")] * 36)

    assert both.short_calls["tasks/finish"] == 36


@pytest.mark.parametrize("setting", ["", "0 1 0 0 0"], ids=["by age", "strict"])
def test_large_batches_take_turns_on_the_fast_path(connection: redis.Redis, setting: str) -> None:
    """Each batch has tasks of several lists, and one has tasks of both queues."""
    both = BothPaths(connection)
    refills = [("finish", OUTCOMES[0], 64, 64, "other default")] * 9

    both.play(("configure", setting), *MIXED_BACKLOG * 2, ("claim", 50, "other default"), *refills)

    assert (both.short_calls["tasks/claim"], both.short_calls["tasks/finish"]) == (1, 9)


def test_turns_do_not_pass_lists_that_the_fast_path_has_not_read(connection: redis.Redis) -> None:
    """The last list is older than the second half of the first one, and far down in the index."""
    both = BothPaths(connection)
    unserved = [("enqueue", {"name": f"unserved{number}"}, 1) for number in range(20)]
    first = ("enqueue", {}, 16)

    both.play(first, *unserved, ("enqueue", {"name": "second"}, 8), first, *[("claim", 12)] * 3)

    assert both.short_calls["tasks/claim"] == 1


@pytest.mark.parametrize("fault", ["list.rank < other.rank", "#lists > 1"])
def test_a_wrong_order_of_turns_is_found(connection: redis.Redis, fault: str) -> None:
    """The faults keep the claim at one list for too long."""
    both = BothPaths(connection, (fault, "false"))

    with pytest.raises(AssertionError):
        both.play(*MIXED_BACKLOG * 2, ("claim", 64))


@pytest.mark.parametrize(
    "definition",
    ["0 0 0 b 4 q 0 0", "0 0 0 b 1 q 0 0", "0 0 0 b 1 r 0 0", "900 54000000000 900 b 0 q 0 0"],
    ids=["concurrency", "exclusive", "ordered", "rate"],
)
def test_the_fast_path_releases_limits(connection: redis.Redis, definition: str) -> None:
    """It stores the outcomes, which the fault shows, and the general path wakes the next tasks."""
    keyed = [("enqueue", {"limits": [f"api:{key}"], "reply_to": "m"}, 3) for key in "abab"]
    calls = [("limit", "api", definition), *keyed, ("claim", 8), ("finish", OUTCOMES[0], 8, 8)]

    BothPaths(connection).play(*calls, ("finish", OUTCOMES[0], 2, 0))

    with pytest.raises(AssertionError):
        BothPaths(connection, ("'s3 ' .. fence", "'s4 ' .. fence")).play(*calls)


def test_a_resumed_queue_uses_the_fast_path_again(connection: redis.Redis) -> None:
    """Its settings are the defaults again."""
    both = BothPaths(connection)

    both.play(("pause_and_resume",), *ONE_LIFE)

    assert [both.short_calls[name] for name in SWITCHES] == [1, 1, 1]


@pytest.mark.parametrize(
    "fault",
    [("#spec + 1 + #args", "#args"), ("'r2 ' .. fence", "'r3 ' .. fence"), ("'86400'", "'8640'")],
)
def test_a_fault_in_the_fast_path_is_found(connection: redis.Redis, fault: tuple[str, str]) -> None:
    """The comparison notices a wrong counter, record and lifetime."""
    with pytest.raises(AssertionError):
        BothPaths(connection, fault).play(*ONE_LIFE)

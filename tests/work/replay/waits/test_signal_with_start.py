"""A signal to a unique key goes to exactly one wait, whatever becomes of the task."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine.codes import DUE
from coordq.errors import Conflict, InvalidOption, PayloadTooLarge, QueueFull, RedisFull, TaskFailed
from coordq.testing import InlineRunner, check_replay, run_burst
from coordq.work.tasks.calls.finish import TaskOutcome
from tests.fixtures.commands import Shell
from tests.raising import raises_code
from tests.servers import Server
from tests.work.replay.waits.wait_helpers import condition, first_of, suspend, wait, wait_result
from tests.work.shard_client import ShardClient

agent = coordq.Agent("assistant")
heard: list[Any] = []
JOB: Any = "job", {}, {"unique": "7"}


@pytest.fixture(autouse=True)
def _nothing_heard() -> None:
    heard.clear()


@pytest.fixture
def shard(client: Client) -> Iterator[ShardClient]:
    shard = ShardClient(client.engine)
    yield shard
    shard.audit()


def answer(message: Any) -> None:
    if message == "poison":
        raise coordq.Reject("it cannot be answered")
    heard.append(message)


@agent.task(unique="chat:{chat_id}")
async def chat(ctx: coordq.Context, chat_id: int) -> None:  # noqa: ARG001
    while (first := await ctx.wait_first(signals="message", timeout="1h")).kind == "signal":
        if first.value == "bye":
            return
        await ctx.step("answer", answer, first.value)


@agent.task(unique="one")
def one_message(ctx: coordq.SyncContext) -> None:
    message = ctx.wait_signal("message")
    if ctx.attempt == 1:
        raise coordq.Retry(0)
    ctx.step("answer", answer, [ctx.tenant, message])


@agent.task(max_attempts=2)
def forward(ctx: coordq.SyncContext, *, has_key: bool) -> None:
    def send() -> None:
        key = ctx.idempotency_key if has_key else None
        ctx.client.tasks.signal_with_start(one_message.item(), "message", 1, idempotency_key=key)
        if ctx.attempt == 1:
            raise ConnectionError

    ctx.step("send", send)


def say(client: Client, *messages: Any) -> coordq.TaskHandle[Any]:
    handles = [client.tasks.signal_with_start(chat.item(7), "message", one) for one in messages]
    return handles[-1]


def end(shard: ShardClient, task_id: str, kind: Any = "succeeded") -> None:
    held = shard.claim_by_id(task_id)
    shard.finish(TaskOutcome(kind, held.id, held.fence, b"{}"))


def read(shard: ShardClient, task_id: str, key: str = "k") -> Any:
    suspend(shard, shard.claim_by_id(task_id), wait("signal", key, name="go"))
    return wait_result(shard, task_id, key)["value"]


def leftovers(shard: ShardClient) -> list[str]:
    return [key for key in shard.keys_of_shard() if "unread-" in key or "failed-rec" in key]


def test_a_chat_answers_each_message_once_also_if_it_comes_as_the_handler_returns(
    client: Client, shard: ShardClient
) -> None:
    """No further message is needed to wake it, and the next task gets no old ones."""
    first = say(client, "one", "bye", None, "bye")
    assert not first.created
    assert client.tasks.why(first.id).endswith("It has 4 unread signals.")
    run_burst(client, agent)
    assert (heard, first.describe().state) == (["one", None], "succeeded")

    assert say(client, []).created
    run_burst(client, agent)
    assert heard == ["one", None, []]
    assert leftovers(shard) == []


@pytest.mark.integration
def test_an_inline_runner_answers_at_once_and_lets_the_chat_become_idle() -> None:
    """Its journal also passes the check before a deploy."""
    with InlineRunner() as runner:
        handle = say(runner.client, "one", "two")
        assert heard == ["one", "two"]
        assert "--signal message" in runner.client.tasks.why(handle.id)
        journal = runner.client.tasks.journal(handle.id)
        handle.result(60)
        assert say(runner.client, "three").created
    check_replay(journal, agent)
    assert heard == ["one", "two", "three"]


@pytest.mark.integration
def test_a_handler_sends_once_and_to_its_own_tenant() -> None:
    """Without an idempotency key, each attempt would send again."""
    with InlineRunner(skip_delays=True, raise_errors=False):
        forward.options(tenant="acme").delay(has_key=True)
        with pytest.raises(TaskFailed, match="idempotency_key"):
            forward.delay(has_key=False).result(60)
    assert heard == [["acme", 1]]


def test_senders_that_race_the_end_of_the_task_leave_one_task_with_all_signals(
    client: Client, shard: ShardClient
) -> None:
    """Either the old task goes on, or one sender starts the next."""
    with ThreadPoolExecutor(4) as pool:
        for _ in range(5):
            ending = pool.submit(end, shard, shard.enqueue(unique="7"))
            sent = pool.map(lambda n: client.tasks.signal_with_start(JOB, "go", n).id, range(3))
            (task_id,) = set(sent)
            ending.result()
            assert sorted(read(shard, task_id, key) for key in "abc") == [0, 1, 2]
            end(shard, task_id)


def test_a_parallel_wait_that_is_withdrawn_takes_no_signal(
    client: Client, shard: ShardClient
) -> None:
    """It stays open while the task runs. Of several names, the oldest signal comes first."""
    task_id = shard.enqueue(unique="7")
    both = first_of(condition("signal", "go"), condition("signal", "other"))
    suspend(shard, shard.claim_by_id(task_id), both)
    for value, name in enumerate(["other", "other", "go"]):
        client.tasks.signal_with_start(JOB, name, value)
    end(shard, task_id)

    suspend(shard, shard.claim_by_id(task_id), both)
    assert wait_result(shard, task_id, "other")["value"] == 1
    assert read(shard, task_id) == 2


@pytest.mark.parametrize("then", ["retry", "signal", "purge"])
def test_a_dead_letter_keeps_its_unread_signals(
    client: Client, shard: ShardClient, then: str
) -> None:
    """The one that it had read does not make the next task fail as well."""
    (task_id,) = {client.tasks.signal_with_start(JOB, "go", value).id for value in (1, 2)}
    read(shard, task_id, "first")
    end(shard, task_id, "failed")
    assert "1 unread signal, kept for its retry" in client.tasks.why(task_id)

    if then == "purge":
        shard.delete(task_id)
    else:
        if then == "retry":
            client.tasks.retry(task_id)
        task_id = client.tasks.signal_with_start(JOB, "go", 3).id
        assert [read(shard, task_id, key) for key in "ab"] == [2, 3]
        end(shard, task_id)
    assert leftovers(shard) == []


def test_a_task_that_expires_in_its_queue_passes_its_signals_on(
    client: Client, shard: ShardClient
) -> None:
    """No worker has ever seen them."""
    old = client.tasks.signal_with_start(("job", {}, {"unique": "7", "expires": 600}), "go", 1)
    shard.make_due(DUE.QUEUE_TIMEOUT + old.id)
    shard.promote()
    new = client.tasks.signal_with_start(JOB, "go", 2)
    assert (old.describe().unread_signals, new.describe().unread_signals) == (0, 2)


def test_a_cancel_covers_the_signals_before_it_and_refuses_those_during_it(
    client: Client, shard: ShardClient
) -> None:
    """That also holds if the handler returns before it has noticed the cancel."""
    handle = client.tasks.signal_with_start(JOB, "go", 1)
    held = shard.claim_by_id(handle.id)
    handle.cancel()
    with pytest.raises(Conflict, match="is stopping"):
        client.tasks.signal_with_start(JOB, "go", 2)
    shard.finish(TaskOutcome("succeeded", held.id, held.fence, b"1"))
    assert handle.describe().state == "cancelled"
    assert "deleted with it unless you retry it" in client.tasks.why(handle.id)
    key = shard.key(f"unread-signals:{handle.id}")
    assert shard.execute("TTL", key) > 0

    following = client.tasks.signal_with_start(JOB, "go", 3)
    assert read(shard, following.id) == 3
    end(shard, following.id)
    client.tasks.retry(handle.id)
    assert shard.execute("TTL", key) == -1
    assert read(shard, handle.id) == 1


def test_a_handler_that_ignores_a_signal_fails_instead_of_starting_for_ever(
    client: Client, shard: ShardClient
) -> None:
    """A wrong name harms no later task, and a retry with mended code gets the signal."""
    handle = client.tasks.signal_with_start(JOB, "go", 1)
    end(shard, handle.id)
    assert handle.describe().reason == "unread-signals"
    assert "without waiting for them: go" in client.tasks.why(handle.id)

    following = client.tasks.signal_with_start(JOB, "go", 2)
    assert read(shard, following.id) == 2
    end(shard, following.id)
    client.tasks.retry(handle.id)
    end(shard, handle.id)  # the replay of its journal
    assert read(shard, handle.id) == 1


@pytest.mark.integration
def test_a_rewind_keeps_unread_signals_and_names_those_that_it_drops(client: Client) -> None:
    """An operator must see which messages have to be sent again."""
    handle = say(client, "one", "poison", "three")
    run_burst(client, agent)
    preview = client.tasks.preview_retry(handle.id, from_step="answer#1")
    assert "received 'poison', which is dropped" in str(preview)
    client.tasks.retry(handle.id, from_step="answer#1")
    run_burst(client, agent)
    assert heard == ["one", "one", "three"]


@pytest.mark.integration
def test_only_unread_signals_count_against_the_bound(client: Client, shard: ShardClient) -> None:
    """Tasks that keep failing cannot get around it."""
    (task_id,) = {client.tasks.signal_with_start(JOB, "go", n).id for n in range(1000)}
    with pytest.raises(Conflict, match="1,000 unread"):
        client.tasks.signal_with_start(JOB, "go")
    assert read(shard, task_id) == 0
    client.tasks.signal_with_start(JOB, "go")
    end(shard, task_id, "failed")
    with pytest.raises(Conflict, match=task_id):
        client.tasks.signal_with_start(JOB, "go")


def test_an_idempotency_key_is_used_up_only_by_a_signal_that_was_stored(
    client: Client, shard: ShardClient
) -> None:
    """A full queue refuses a new task, but no signal to a task that it has."""
    send = partial(client.tasks.signal_with_start, ("job", {}, JOB[2] | {"on_full": "reject"}))
    client.queues.set("default", max_backlog=1)
    other = shard.enqueue()
    with pytest.raises(QueueFull):
        send("go", 1, idempotency_key="a")
    end(shard, other)

    (task_id,) = {send("go", 1, idempotency_key=key).id for key in "aab"}
    with raises_code("id-conflict"):
        send("go", 2, idempotency_key="a")
    assert shard.task(task_id).unread_signals == 2


@pytest.mark.integration
def test_a_full_redis_takes_no_signal_but_delivers_those_that_it_has(
    new_server: Callable[..., Server],
) -> None:
    """A repeat still learns that its signal was stored."""
    server = new_server()
    with coordq.connect(server.url) as client:
        shard = ShardClient(client.engine)
        handle = client.tasks.signal_with_start(JOB, "go", 1, idempotency_key="a")
        server.config(maxmemory="1")
        with pytest.raises(RedisFull):
            client.tasks.signal_with_start(JOB, "go", 2)
        assert client.tasks.signal_with_start(JOB, "go", 1, idempotency_key="a").id == handle.id
        assert read(shard, handle.id) == 1
        assert leftovers(shard) == []


def test_a_task_that_might_not_get_the_signal_is_refused(client: Client) -> None:
    """Nothing is stored then."""
    for option, value in {
        "unique": None,
        "unique_for": 60,
        "on_duplicate": "replace",
        "on_full": "shed",
        "id": coordq.new_id(),
        "depends_on": [coordq.new_id()],
    }.items():
        with pytest.raises(InvalidOption, match=option):
            client.tasks.signal_with_start(("job", {}, JOB[2] | {option: value}), "go")
    with pytest.raises(PayloadTooLarge):
        client.tasks.signal_with_start(("job", {"text": "x" * 2**20}, JOB[2]), "go")
    with raises_code("invalid-arguments"):
        client.tasks.signal_with_start(chat, "go")  # type: ignore[arg-type]
    assert not client.tasks.list()


def test_the_command_line_sends_and_shows_signals(shell: Shell, shard: ShardClient) -> None:
    """The value is read as in `coordq signal`."""
    command = "enqueue", "job", "--unique", "7", "--signal", "go"
    (task_id,) = {shell.line(*command, value) for value in ("[1]", "hello")}
    assert "2 unread" in shell("show", task_id).stdout
    assert [read(shard, task_id, key) for key in "ab"] == [[1], "hello"]

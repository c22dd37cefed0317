"""Reading tasks, queues and events through the client."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest

import coordq
from coordq import Client, TaskState
from coordq.engine import keys
from coordq.errors import InvalidOption, TaskNotFound, UnrecognizedData
from tests.raising import raises_code
from tests.work.manual_worker import claim_task, fail, finish_task, report_output, succeed


@pytest.fixture
def id_by_state(client: Client) -> dict[str, str]:
    """A task in each state that can be listed, by the state's name."""
    ids = {}
    for state in ("succeeded", "failed", "running"):
        ids[state] = client.tasks.enqueue("job", {"state": state}).id
        held = claim_task(client)
        if state == "succeeded":
            succeed(client, held, 1)
        if state == "failed":
            fail(client, held)
    ids["ready"] = client.tasks.enqueue("other", queue="mail").id
    ids["scheduled"] = client.tasks.enqueue("job", delay=3600).id
    ids["cancelled"] = client.tasks.enqueue("job").id
    client.tasks.cancel(ids["cancelled"])
    ids["waiting"] = client.tasks.enqueue("job", depends_on=ids["scheduled"]).id
    flow = coordq.Flow("asks")
    flow.approval("ok")
    ids["suspended"] = client.flows.run(flow).describe().nodes[0].id
    return ids


@pytest.mark.integration
@pytest.mark.parametrize("state", [state.value for state in TaskState])
def test_tasks_are_listed_by_state(client: Client, id_by_state: dict[str, str], state: str) -> None:
    """`list(state=...)` takes a TaskState or its name."""
    assert [task.id for task in client.tasks.list(state=state)] == [id_by_state[state]]
    assert [task.state for task in client.tasks.list(state=TaskState(state))] == [TaskState(state)]


def test_tasks_are_listed_over_all_states(client: Client, id_by_state: dict[str, str]) -> None:
    """Without a state, running tasks come first and finished tasks last."""
    listed = [task.state.value for task in client.tasks.list()]

    assert sorted(listed) == sorted(id_by_state)
    assert listed[:2] == ["running", "suspended"]
    assert listed[-3:] == ["failed", "succeeded", "cancelled"]


def test_tasks_are_listed_by_queue_and_name(client: Client, id_by_state: dict[str, str]) -> None:
    """Filters narrow a list; together they narrow it further."""
    tasks = client.tasks

    assert [task.id for task in tasks.list(queue="mail")] == [id_by_state["ready"]]
    assert [task.id for task in tasks.list(name="other")] == [id_by_state["ready"]]
    assert tasks.list(queue="mail", name="job") == []


@pytest.mark.integration
def test_a_task_that_starts_and_ends_meanwhile_is_listed_once(client: Client) -> None:
    """The states are read one after the other, while tasks move from one to the next."""

    def work(name: str) -> None:
        for _ in range(10):
            succeed(client, claim_task(client, name), 1)

    with ThreadPoolExecutor(1) as pool:
        for name in map("job{}".format, range(20)):
            ids = sorted(client.tasks.enqueue(name).id for _ in range(10))
            working = pool.submit(work, name)
            while not working.done():
                assert sorted(task.id for task in client.tasks.list(name=name, limit=500)) == ids
            working.result()


@pytest.mark.integration
def test_a_list_is_limited(client: Client) -> None:
    """`limit` bounds the answer, also over more than one page."""
    client.tasks.enqueue_many([("job", {"n": n}) for n in range(700)])

    assert len(client.tasks.list(limit=3)) == 3
    assert len(client.tasks.list(limit=650)) == 650
    assert client.tasks.list(limit=0) == []


def test_a_filter_reads_beyond_the_first_page(client: Client) -> None:
    """A rare name is found behind 600 others."""
    client.tasks.enqueue_many([("job", {})] * 600)
    rare = client.tasks.enqueue("rare")

    assert [task.id for task in client.tasks.list(name="rare", limit=1)] == [rare.id]


def test_get_shows_one_task(client: Client) -> None:
    """The view has the task's options and its current state."""
    handle = client.tasks.enqueue("job", {"n": 1}, priority="high", max_attempts=7)
    task = handle.describe()

    assert (task.id, task.name, task.queue, task.args) == (handle.id, "job", "default", {"n": 1})
    assert (task.state, task.priority, task.max_attempts) == (TaskState.READY, "high", 7)
    assert (task.attempt, task.fence, task.version, task.position) == (0, 0, 1, 0)


def test_get_shows_a_running_task(client: Client) -> None:
    """The view has the worker, the fence and the remaining lease time."""
    handle = client.tasks.enqueue("job")
    held = claim_task(client)
    task = handle.describe()

    assert (task.state, task.attempt, task.fence) == (TaskState.RUNNING, 1, held.fence)
    assert task.worker == "manual/0"
    assert 0 < (task.lease_left_ms or 0) <= 10_000


def test_a_task_is_plain_json(client: Client) -> None:
    """`to_json` is what `--json` prints."""
    task = client.tasks.enqueue("job", {"n": 1}, role="reader", capabilities={"http"}).describe()
    shown = task.to_json()

    assert (shown["state"], shown["role"], shown["capabilities"]) == ("ready", "reader", ["http"])


def test_an_unknown_task_is_not_found(client: Client) -> None:
    """An id that never existed gets the same error as an expired record."""
    for method in (client.tasks.get, client.tasks.why, client.tasks.cancel, client.tasks.retry):
        with pytest.raises(TaskNotFound):
            method(coordq.new_id())


def test_progress_and_logs_of_a_running_task_are_visible(client: Client) -> None:
    """A client need not wait for the task to finish."""
    handle = client.tasks.enqueue("job")
    held = claim_task(client)
    report_output(client, held, "one", "two", progress={"done": 1, "total": 4, "message": "first"})

    assert client.tasks.logs(handle.id) == ["one", "two"]
    progress = client.tasks.progress(handle.id)
    assert progress is not None
    assert (progress["done"], progress["total"]) == (1, 4)


def test_a_task_without_reports_has_no_progress(client: Client) -> None:
    """None distinguishes it from a reported zero."""
    handle = client.tasks.enqueue("job")

    assert client.tasks.progress(handle.id) is None
    assert client.tasks.logs(handle.id) == []


def test_stats_add_up(client: Client, id_by_state: dict[str, str]) -> None:
    """The overview counts each task once."""
    assert len(id_by_state) == 8
    stats = client.stats()

    assert (stats.running, stats.dead_letters, stats.ended, stats.due) == (1, 1, 3, 1)
    assert [queue.name for queue in stats.queues] == ["default", "mail"]
    assert client.queues.get("mail").ready == 1


def test_stats_add_up_over_shards(sharded_url: str) -> None:
    """A client sees four shards as one namespace."""
    with coordq.connect(sharded_url) as client:
        client.tasks.enqueue_many([("job", {"n": n}) for n in range(40)])

        assert client.queues.get("default").ready == 40
        assert len(client.tasks.list(limit=100)) == 40


def test_an_unknown_queue_is_not_found(client: Client) -> None:
    """The error lists the queues there are: most wrong names are typing mistakes."""
    client.tasks.enqueue("job", queue="mail")

    with raises_code("queue-not-found", match="there are: mail"):
        client.queues.get("mial")


# -- why -----------------------------------------------------------------------------------------


def test_why_names_the_missing_worker(client: Client) -> None:
    """A missing worker is the most frequent cause."""
    assert "No worker is alive" in client.tasks.why(client.tasks.enqueue("job").id)


def test_why_names_the_pause(client: Client) -> None:
    """The pause comes before other causes, with the command that resumes the queue."""
    handle = client.tasks.enqueue("job")
    client.queues.pause("default")

    assert "coordq queue resume default" in client.tasks.why(handle.id)


def test_why_names_the_remaining_delay(client: Client) -> None:
    """A scheduled task is not stuck, only not yet due."""
    handle = client.tasks.enqueue("job", delay=7300)

    assert "it becomes ready in 2h01m" in client.tasks.why(handle.id)


def test_why_explains_running_and_finished_tasks(
    client: Client, id_by_state: dict[str, str]
) -> None:
    """There is a sentence for each state."""
    explanations = {state: client.tasks.why(id_by_state[state]) for state in id_by_state}

    assert "is running on manual/0, attempt 1" in explanations["running"]
    assert "succeeded at attempt 1" in explanations["succeeded"]
    assert "dead letter (exception)" in explanations["failed"]
    assert "was cancelled" in explanations["cancelled"]


def test_why_names_the_last_error_of_a_retry(client: Client) -> None:
    """Between attempts, it says which attempt failed and how."""
    handle = client.tasks.enqueue("job")
    error = {"type": "OSError", "message": "disk on fire", "traceback": "", "reason": "exception"}
    finish_task(client, claim_task(client), "retry", error, delay_ms=60_000)

    assert "Attempt 1 failed (OSError: disk on fire)" in client.tasks.why(handle.id)


# -- events --------------------------------------------------------------------------------------


def test_events_can_be_read_from_a_position(client: Client) -> None:
    """A consumer resumes after the last event that it saw."""
    client.tasks.enqueue("job")
    seen = list(client.events())
    client.tasks.enqueue("other")

    assert [event.name for event in client.events(after=seen[-1].at)] == ["other"]


def test_events_from_now_on_skip_the_past(client: Client) -> None:
    """`after="$"` returns no earlier events."""
    client.tasks.enqueue("job")

    assert list(client.events(after="$")) == []


def test_events_can_be_followed(client: Client) -> None:
    """`follow=True` waits for what happens next."""
    following = client.events(follow=True)
    with ThreadPoolExecutor() as threads:
        seen = threads.submit(lambda: list(islice(following, 2)))
        client.tasks.enqueue("first")
        client.tasks.enqueue("second")

        assert [event.name for event in seen.result(60)] == ["first", "second"]


async def test_async_events_can_be_followed(client: Client, url: str) -> None:
    """The async client uses `async for`."""
    seen = []
    async with coordq.connect_async(url) as aclient:
        client.tasks.enqueue("first")
        async for event in aclient.events(follow=True):
            seen.append(event.name)
            if len(seen) == 2:
                break
            client.tasks.enqueue("second")

    assert seen == ["first", "second"]


def test_events_of_all_shards_are_followed(sharded_url: str) -> None:
    """One iterator merges the streams of all shards."""
    with coordq.connect(sharded_url) as client:
        client.tasks.enqueue_many([("job", {"n": n}) for n in range(8)])

        assert len(list(client.events())) == 8


def test_an_invalid_stream_position_is_refused_at_once(client: Client) -> None:
    """The error is raised at the call, before the iterator is used."""
    with pytest.raises(InvalidOption, match="not a position in the event stream"):
        client.events(after="yesterday")


# -- unrecognized data ------- -------------------------------------------------------------------


@pytest.fixture
def corrupt_id(client: Client) -> str:
    """The id of a record that somebody else has overwritten."""
    task_id = client.tasks.enqueue("job").id
    key = keys.task(keys.root(client.namespace, 0), task_id)
    client.engine.execute(0, "SET", key, b"\x00\xffnot ours")
    return task_id


def test_an_unrecognized_record_is_reported(client: Client, corrupt_id: str) -> None:
    """The caller gets UnrecognizedData instead of an internal parse error."""
    with pytest.raises(UnrecognizedData, match=r"not written by coordq.*newer version"):
        client.tasks.get(corrupt_id)


def test_an_unrecognized_record_does_not_hide_other_tasks(client: Client, corrupt_id: str) -> None:
    """A claim puts it aside as a dead letter and goes on with the next task."""
    healthy = client.tasks.enqueue("job")
    taken = claim_task(client)
    (dead,) = client.dead_letters.list()

    assert taken.id == healthy.id
    assert (dead.id, dead.reason) == (corrupt_id, "unrecognized-data")


def test_a_key_of_the_wrong_type_is_unrecognized_data(client: Client) -> None:
    """WRONGTYPE from Redis becomes an error that names what to do."""
    client.tasks.enqueue("job")
    client.engine.execute(0, "DEL", keys.queues(keys.root(client.namespace, 0)))
    client.engine.execute(0, "SET", keys.queues(keys.root(client.namespace, 0)), "hello")

    with pytest.raises(UnrecognizedData):
        client.stats()

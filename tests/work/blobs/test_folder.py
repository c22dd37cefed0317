"""Arguments and results over 1 MiB, with a folder as the blob store."""

from __future__ import annotations

import asyncio
import hashlib
import json
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client, Context, Flow
from coordq.engine import keys
from coordq.errors import PayloadTooLarge, TaskFailed
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.blobs._sync.api import check_size, load, sweep
from coordq.work.values.blob_reference import INLINE_MAX, VALUE_MAX, write_reference
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.blobs.support import LARGE, expire, let_time_pass, sweep_later, tracked

agent = coordq.Agent("large")
runs: list[str] = []


@agent.task
async def echo(value: Any) -> Any:
    return value


@agent.task(timeout=60)
def produce(ctx: Context) -> str:
    runs.append(ctx.task_id)
    return LARGE


@agent.task
async def length(value: str) -> int:
    return len(value)


@agent.task(max_attempts=1)
async def broken() -> str:
    raise RuntimeError


@agent.task
async def delegate(ctx: Context) -> bool:
    first = await ctx.spawn("echo", {"value": LARGE}, key="first")
    second = await ctx.spawn("echo", {"value": LARGE}, key="second", after=[first])
    return bool(await ctx.wait_for(second, key="second") == LARGE)


@agent.task(max_attempts=1)
async def draft(ctx: Context) -> bool:
    def write() -> str:
        runs.append(ctx.task_id)
        return LARGE

    text = await ctx.step("write", write)
    await ctx.wait_approval("publish")
    return bool(text == LARGE)


@agent.task(validate_by="reviewer")
async def reviewed() -> str:
    return LARGE


reviewer = coordq.Agent("reviewer", role="reviewer")


@reviewer.task
async def validate(task: str, args: dict[str, Any], result: str) -> bool:
    return (task, args, result) == ("reviewed", {}, LARGE)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("COORDQ_BLOB_URL", (tmp_path / "my blobs").as_uri())
    return tmp_path / "my blobs" / namespace


@contextmanager
def full_disk() -> Iterator[None]:
    """The operating system refuses to write beyond the first megabyte of a file."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_100_000, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.integration
def test_every_way_to_enqueue_and_to_read_delivers_the_value(client: Client, shell: Shell) -> None:
    """Each of these paths encodes or decodes values itself, and a listing must stay small."""
    args = {"value": LARGE}
    first = client.tasks.enqueue("echo", args)
    handles = [
        first,
        client.tasks.enqueue("echo", args, depends_on=first),
        client.tasks.enqueue_many([("echo", {"value": 1}), ("echo", args)])[1],
    ]
    with InProcessWorker(client, agent):
        results = [client.tasks.run("echo", args), echo.enqueue(client, LARGE).result(60)]
        results += [handle.result(60) for handle in handles]
        assert client.tasks.run("delegate") is True
    results += [first.describe().result, list(first.follow())[-1].result]

    assert [one == LARGE for one in results] == [True] * 7
    assert first.describe().args == args
    assert LARGE in shell("result", first.id).stdout
    assert len(json.dumps([task.to_json() for task in client.tasks.list()])) < 20_000


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["embedded", "fake"])
async def test_a_private_server_needs_no_setting(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first program of a new user has no configuration."""
    monkeypatch.delenv("COORDQ_BLOB_URL")
    url = f"{kind}://{tmp_path}/data"
    async with coordq.connect_async(url) as client, InProcessWorker(client, agent):
        assert await client.tasks.run("echo", {"value": LARGE}) == LARGE

    files = await asyncio.to_thread(lambda: list(tmp_path.glob("data/blobs/main/*")))
    assert len(files) == (2 if kind == "embedded" else 0)


@pytest.mark.long
def test_a_million_numbers_are_a_valid_value(client: Client) -> None:
    """The limit on the number of values came from the old limit on size."""
    numbers = [1] * (2**20 + 1)
    handle = echo.enqueue(client, numbers)

    assert client.tasks.get(handle.id).args == {"value": numbers}


@pytest.mark.integration
def test_flows_pass_large_arguments_inputs_and_results(client: Client) -> None:
    """Nodes are encoded by the flow's compiler, and inputs are read from records."""
    flow = Flow("large")
    items = flow.task("echo", {"value": [LARGE, "ab"]}, key="items")
    flow.map("length", over=items, into="value", key="lengths")
    flow.task("echo", {"value": items[0]}, key="first")
    flow.task("delegate")
    handle = client.flows.run(flow)
    run_burst(client, agent)

    results = handle.result(60)

    assert results.pop("first") == LARGE
    assert len(LARGE) in results.values()


@pytest.mark.parametrize("as_fallback", [False, True])
def test_a_condition_is_never_evaluated_on_a_reference(
    client: Client, *, as_fallback: bool
) -> None:
    """Redis would otherwise take the wrong branch without an error."""
    flow = Flow("conditional")
    source = flow.task("broken", fallback="produce") if as_fallback else flow.task("produce")
    flow.task("echo", {"value": 1}, after=source, when="len(result) > 10")
    client.flows.run(flow)
    run_burst(client, agent)

    (task,) = client.tasks.list(state="failed", name="produce")
    assert task.reason == "result-too-large"
    assert "len(result) > 10" in str(task.error)


def test_a_claim_outside_workers_gets_and_returns_large_values(client: Client) -> None:
    """A repeated finish is compared by its value, since each upload has another name."""
    handle = client.tasks.enqueue("echo", {"value": LARGE})
    claimed = client.tasks.claim(me="ada")
    assert claimed is not None

    claimed.finish(claimed.args["value"])
    claimed.finish(LARGE)  # a repeat is recognised
    with raises_code("stale-claim"):
        claimed.finish(LARGE + "!")

    assert handle.result(60) == LARGE


@pytest.mark.integration
def test_a_large_step_outlasts_an_outage_and_is_replayed(
    client: Client, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The step was paid for, so neither an outage nor a wait may run it again."""
    with InProcessWorker(client, agent):
        with full_disk():
            handle = client.tasks.enqueue("draft")
            wait_until(lambda: "blob store cannot be used" in caplog.text, what="a failed upload")
        wait_until(lambda: handle.describe().state == "suspended", what="the approval")
        sweep_later(client)
        client.tasks.approve(handle.id)

        assert handle.result(60) is True
    assert runs.count(handle.id) == 1
    assert [step.result for step in client.tasks.steps(handle.id)] == [LARGE]
    assert [file.stem for file in folder.iterdir()] == [handle.id]


@pytest.mark.integration
def test_a_large_result_can_be_validated(client: Client) -> None:
    """The result waits in a checkpoint, which has no room for it."""
    handle = client.tasks.enqueue("reviewed", max_attempts=1)
    run_burst(client, agent, reviewer)

    assert handle.result(0) == LARGE


def test_a_value_that_looks_like_a_reference_is_only_a_value(client: Client) -> None:
    """Otherwise a caller could read the values of other tasks."""
    secret = client.tasks.enqueue("other", {"value": LARGE}, queue="other")
    reference = client.tasks.get(secret.id, load_blobs=False).args
    assert reference is not None
    assert "$blob" in reference
    as_value = client.tasks.enqueue("echo", {"value": reference})
    as_arguments = client.tasks.enqueue("other", reference, queue="other")
    run_burst(client, agent)

    assert as_value.result(60) == reference
    assert as_arguments.describe().args == reference


def test_errors_name_the_setting(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user has to learn what to set, whichever process lacks it."""
    stored = client.tasks.enqueue("echo", {"value": LARGE})
    produced = client.tasks.enqueue("produce")
    monkeypatch.delenv("COORDQ_BLOB_URL")
    run_burst(client, agent)

    with raises_code("payload-too-large", match="COORDQ_BLOB_URL"):
        client.tasks.enqueue("echo", {"value": LARGE})
    with raises_code("no-blob-store", match="COORDQ_BLOB_URL"):
        stored.describe()
    for handle, reason in ((stored, "no-blob-store"), (produced, "result-too-large")):
        with pytest.raises(TaskFailed, match=f"{reason}.*COORDQ_BLOB_URL"):
            handle.result(60)


@pytest.mark.parametrize(
    "setting",
    [
        "blobs",
        "file://blobs",
        "file:///blobs?a=1",
        "gs://b",
        "s3://",
        "s3://b?a=1",
        "s3://key:secret@bucket",
    ],
)
def test_a_worker_refuses_a_wrong_setting(
    client: Client, setting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would otherwise fail only after a large result was computed."""
    monkeypatch.setenv("COORDQ_BLOB_URL", setting)

    with raises_code("invalid-setting", match="^(?!.*secret)COORDQ_BLOB_URL"):
        run_burst(client, agent)


@pytest.mark.integration
@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_a_lost_value_ends_its_task_at_once_and_can_be_restored(
    client: Client, folder: Path, shell: Shell, fault: str
) -> None:
    """Retries cannot bring it back, and the operator must still be able to inspect the task."""
    handle = client.tasks.enqueue("length", {"value": LARGE})
    (file,) = folder.iterdir()
    body = file.read_bytes()
    if fault == "missing":
        file.unlink()
    else:
        file.write_bytes(body.replace(b"x", b"y", 1))
    run_burst(client, agent)

    with pytest.raises(TaskFailed, match=f"blob-lost.*{fault}"):
        handle.result(0)
    assert "blob-lost" in shell("show", handle.id).stdout

    file.write_bytes(body)
    client.tasks.retry(handle.id)
    run_burst(client, agent)
    assert handle.result(0) == len(LARGE)


def test_a_lost_input_does_not_harm_tasks_that_were_claimed_with_it(
    client: Client, folder: Path
) -> None:
    """A worker loads the inputs of many tasks together."""
    flow = Flow("two")
    for key, value in (("large", LARGE), ("small", "ab")):
        source = flow.task("by-hand", {"value": value}, key=key)
        flow.task("length", {"value": source}, key=f"after-{key}")
    client.flows.run(flow)
    while claimed := client.tasks.claim(me="ada", names=["by-hand"]):
        claimed.finish(claimed.args["value"])
    for file in folder.iterdir():
        file.unlink()
    run_burst(client, agent)

    ended = {(task.reason, task.result) for task in client.tasks.list(name="length")}
    assert ended == {("blob-lost", None), (None, 2)}


def test_a_task_is_put_off_while_the_folder_is_not_mounted(client: Client, folder: Path) -> None:
    """A missing mount is an outage, and says nothing about the value."""
    handle = client.tasks.enqueue("length", {"value": LARGE}, max_attempts=1)
    away = folder.rename(folder.with_name("away"))
    run_burst(client, agent)
    assert client.tasks.get(handle.id, load_blobs=False).state == "scheduled"

    away.rename(folder)
    client.tasks.retry(handle.id)
    run_burst(client, agent)
    assert handle.result(0) == len(LARGE)


def test_a_result_waits_for_room_in_the_store_and_is_not_computed_again(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The result may have been expensive, and small tasks go on meanwhile."""
    with InProcessWorker(client, agent):
        with full_disk():
            handle = client.tasks.enqueue("produce")
            wait_until(lambda: "blob store cannot be used" in caplog.text, what="a failed upload")
            assert client.tasks.run("length", {"value": "ab"}) == 2

        assert handle.result(60) == LARGE
    assert runs.count(handle.id) == 1


def test_a_task_can_be_cancelled_while_its_result_waits(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The wait has no limit, so an operator needs a way to end it."""
    with InProcessWorker(client, agent), full_disk():
        handle = client.tasks.enqueue("produce")
        wait_until(lambda: "blob store cannot be used" in caplog.text, what="a failed upload")
        handle.cancel()

        with raises_code("task-cancelled"):
            handle.result(60)


def test_a_full_store_refuses_a_task_and_keeps_no_part(url: str, folder: Path) -> None:
    """A part of a file would keep the disk full."""
    with coordq.connect(url, redis_timeout=0.1) as client:
        with full_disk(), raises_code("blob-store-unavailable"):
            client.tasks.enqueue("echo", {"value": LARGE})

        assert (client.tasks.list(), list(folder.iterdir())) == ([], [])


@pytest.mark.integration
def test_values_are_deleted_after_their_task_and_not_before(client: Client, folder: Path) -> None:
    """Records expire without notice, and no supervisor runs here."""
    kept, gone = (client.tasks.enqueue("echo", {"value": LARGE}) for _ in range(2))
    run_burst(client, agent)
    (folder / "notes.txt").write_text("not ours")
    sweep_later(client)
    expire(client, gone.id)
    sweep_later(client, holds_too=False)
    assert len(list(folder.glob(f"{gone.id}.*"))) == 2  # somebody may have just read the record

    let_time_pass(client)
    with InProcessWorker(client, agent):
        wait_until(lambda: len(tracked(client)) == 2, what="the worker's sweep")

    assert {file.stem for file in folder.iterdir()} == {kept.id, "notes"}
    assert kept.result(0) == LARGE


def test_a_value_outlives_its_task_by_eight_days(client: Client, folder: Path) -> None:
    """Last week's backup of Redis may still have the task."""
    assert client.queues.blob_retention() == 8 * 86_400
    expire(client, client.tasks.enqueue("echo", {"value": LARGE}).id)

    sweep_later(client, days=7)
    assert list(folder.iterdir())
    sweep_later(client, days=9)
    assert not list(folder.iterdir())


def test_the_upload_of_a_refused_task_is_deleted_after_its_hold(
    client: Client, folder: Path
) -> None:
    """No record ever refers to it, and there may be no worker."""
    client.queues.set("default", max_backlog=1)
    client.tasks.enqueue("echo")
    with raises_code("queue-full"):
        client.tasks.enqueue("echo", {"value": LARGE}, on_full="reject")
    sweep_later(client, holds_too=False)
    (refused,) = folder.iterdir()  # for all that a sweep knows, its task is on its way

    let_time_pass(client)
    client.tasks.enqueue("echo", {"value": LARGE}, queue="other")  # uploads sweep, too

    assert not refused.exists()


def test_two_servers_that_share_a_store_leave_each_others_values_alone(
    client: Client, namespace: str
) -> None:
    """Staging and production may have the same bucket and the same name of the namespace."""
    handle = client.tasks.enqueue("echo", {"value": LARGE})
    with coordq.connect("fake://", namespace=namespace) as other:
        expire(other, other.tasks.enqueue("echo", {"value": LARGE}).id)
        sweep_later(other)
        assert tracked(other) == []

    assert handle.describe().args == {"value": LARGE}


def test_an_isolated_process_gets_and_returns_large_values(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """Its arguments and its result pass through a socket to the worker."""
    source = tmp_path / "isolated_echo.py"
    source.write_text(
        "import coordq\nagent = coordq.Agent('a')\n"
        "@agent.task(isolation='process')\ndef echo(value: str) -> str:\n    return value\n"
    )
    new_worker(targets=[str(source)])

    assert client.tasks.run("echo", {"value": LARGE}, wait_timeout=60) == LARGE


def test_a_name_in_redis_cannot_lead_out_of_the_folder(client: Client, folder: Path) -> None:
    """Whoever can write to Redis must neither read nor delete other files."""
    folder.mkdir(parents=True)
    outside = folder.parent / "outside"
    outside.write_bytes(b"1")
    reference = write_reference("../outside", 1, hashlib.sha256(b"1").hexdigest())
    client.engine.execute(0, "ZADD", keys.root(client.namespace, 0) + "blobs", 1, "../outside")

    with raises_code("blob-lost"):
        load(client.engine, reference)
    assert sweep(client.engine, 0, limit=1), "a full page means that more may be due"

    assert outside.exists()
    assert not sweep(client.engine, 0, limit=1)


@pytest.mark.parametrize(("has_store", "most"), [(False, INLINE_MAX), (True, VALUE_MAX)])
def test_a_value_may_be_exactly_as_large_as_its_place_allows(
    client: Client, monkeypatch: pytest.MonkeyPatch, most: int, *, has_store: bool
) -> None:
    """That is checked before a deferred enqueue, whose later error nobody would see."""
    if not has_store:
        monkeypatch.delenv("COORDQ_BLOB_URL")

    check_size(client.engine.address, bytes(most), "It")
    with pytest.raises(PayloadTooLarge):
        check_size(client.engine.address, bytes(most + 1), "It")


@pytest.mark.integration
def test_a_purge_of_the_queue_deletes_large_arguments(client: Client, folder: Path) -> None:
    """The record of the task stays, but no longer refers to them."""
    kept = client.tasks.enqueue("echo", {"value": LARGE}, queue="other")
    purged = client.tasks.enqueue("echo", {"value": LARGE})

    client.queues.purge("default")
    sweep_later(client)

    assert purged.describe().args_deleted
    assert [file.stem for file in folder.iterdir()] == [kept.id]

"""`coordq list --search` and `--state retrying`, and the filters of the client behind them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq import Client, Task
from coordq.testing import run_burst
from tests.fixtures.commands import Shell, end, failure
from tests.work.manual_worker import HOUR_MS, claim_task, finish_task
from tests.work.replay.deploys.refunds import held_refund
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def found(shell: Shell, text: str) -> set[str]:
    """The IDs of the tasks that a search for `text` lists."""
    return {task["id"] for task in shell.json("list", "--search", text)}


def test_a_search_covers_all_states(shell: Shell, client: Client) -> None:
    """It also finds arguments over 2 KiB, which Redis stores outside the task's record."""
    wanted = set()
    for padding in ("", "x" * 3000):
        args = {"padding": padding, "order": "A-123"}
        for outcome in ("succeeded", "failed"):
            task_id = client.tasks.enqueue("ship", args).id
            end(client, task_id, outcome, "y" * 3000)
            wanted.add(task_id)
        wanted.add(client.tasks.enqueue("ship", args).id)
        wanted.add(client.tasks.enqueue("ship", args, delay=3600).id)
    client.tasks.enqueue("ship", {"order": "A-124"})

    assert found(shell, "A-123") == wanted
    assert len(shell.json("list", "--search", "A-123", "--state", "succeeded")) == 2


def test_a_whole_unique_key_is_found(shell: Shell, client: Client) -> None:
    """That holds for any task name and tenant, and after the task has released its key."""
    ended = client.tasks.enqueue("charge", unique="order:A-123").id
    end(client, ended, "succeeded")
    of_tenant = client.tasks.enqueue("ship", unique="order:A-123", tenant="acme").id
    client.tasks.enqueue("ship", unique="order:A-1234")

    assert found(shell, "order:A-123") == {ended, of_tenant}


def test_text_is_found_as_a_person_types_it(shell: Shell, client: Client) -> None:
    """Case, Unicode forms and JSON's escapes do not matter, and numbers are found too."""
    args = {"to": {"street": "Große Allee", "name": 'René "東京" C:\\tmp'}, "ids": [4711], "n": 1.5}
    task_id = client.tasks.enqueue("ship", args).id

    for text in ("GROSSE", "rene\u0301", '"東京" c:\\tmp', "4711", '"n":1.5'):
        assert found(shell, text) == {task_id}, text
    assert found(shell, "4712") == set()


def test_a_search_never_matches_a_secret(shell: Shell, client: Client) -> None:
    """Neither in its argument, nor in a copy, nor in a unique key that was built from it."""
    secrets: list[tuple[dict[str, Any], str]] = [
        ({"login": SecretStr("hünter2")}, "user:hünter2"),
        ({"db": {"password": "hünter2"}, "url": "db://me:hünter2@host"}, "copy"),
        ({"api_token": "hünter2", "padding": "x" * 3000}, "token:hünter2"),
        ({"password": 987}, "pin:987"),
    ]
    for args, key in secrets:
        client.tasks.enqueue("login", {"order": 123, **args}, unique=key)

    assert len(found(shell, "123")) == len(secrets)
    for text in ("ünter", "987", "user:hünter2", "token:hünter2", "pin:987"):
        assert found(shell, text) == set(), text


def test_a_secret_that_was_declared_later_is_not_matched(shell: Shell, client: Client) -> None:
    """Only the catalog knows that this task's argument is secret."""
    client.tasks.enqueue("login", {"code": "hunter2"}, unique="hunter2", delay=3600)
    agent = coordq.Agent("a")

    @agent.task
    def login(code: SecretStr) -> None:
        """Has a secret whose name does not suggest one."""

    run_burst(client, agent)

    assert len(found(shell, "code")) == 1
    assert found(shell, "hunter2") == set()


def test_a_search_says_what_it_left_out(
    shell: Shell, client: Client, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Expired arguments and blobs are not searched, nor are the keys of such tasks."""
    expired = client.tasks.enqueue("ship", {"order": "A-123"}).id
    end(client, expired, "succeeded")
    shard = ShardClient(client.engine, 0)
    shard.execute("DEL", shard.key(f"t:{expired}"))  # as its `result_ttl` would
    monkeypatch.setenv("COORDQ_BLOB_URL", tmp_path.as_uri())
    with coordq.connect(url) as with_blobs:
        with_blobs.tasks.enqueue("ship", {"token": "A-123", "file": "x" * 2**21}, unique="A-123")

    result = shell("list", "--search", "A-123")

    assert found(shell, "A-123") == found(shell, "sha256") == set()
    assert "tasks; the search is complete." in result.stderr
    assert "expired arguments and arguments in the blob store were not searched" in result.stderr


def test_a_search_continues_with_a_cursor(shell: Shell, client: Client) -> None:
    """A full page says that the search is not complete, and the next page has the rest."""
    handles = client.tasks.enqueue_many([("ship", {"order": n}) for n in (123, 5, 123)])
    search = ("list", "--search", "123", "--limit", "1")

    first = shell(*search)
    cursor = first.stderr.partition("--cursor ")[2].split()[0]
    second = shell(*search, "--cursor", cursor)

    assert handles[2].id in first.stdout
    assert "the search has not reached the end" in first.stderr
    assert handles[0].id in second.stdout
    assert "2 more tasks; the search is complete" in second.stderr


@pytest.mark.parametrize("shards", [1, 4])
def test_bounded_pages_have_each_match_once(url: str, shards: int) -> None:
    """`limit` counts the matches, and `max_scanned` the tasks that were looked at."""

    def is_wanted(task: Task) -> bool:
        return task.args is not None and (task.args["n"] < 20 or task.args["n"] % 200 == 0)

    with coordq.connect(f"{url}&shards={shards}") as client:
        handles = client.tasks.enqueue_many([("ship", {"n": n}) for n in range(600)])
        options: dict[str, Any] = {"where": is_wanted, "limit": 7, "max_scanned": 100}
        pages = [client.tasks.list(**options)]
        while pages[-1].cursor:
            pages.append(client.tasks.list(cursor=pages[-1].cursor, **options))

    wanted = [handles[n].id for n in (*range(20), 200, 400)]
    assert sorted(task.id for page in pages for task in page) == sorted(wanted)
    assert all(len(page) <= 7 and page.scanned < 100 * (1 + shards) for page in pages)


def test_large_arguments_end_a_page_sooner(client: Client) -> None:
    """Otherwise one page of a search could read gigabytes."""
    client.tasks.enqueue_many([("ship", {"file": "x" * 50_000})] * 100)

    page = client.tasks.list(where=lambda _: False, max_scanned=200)

    assert page.cursor
    assert page.scanned < 100


def test_retrying_selects_only_tasks_that_wait_for_a_retry(shell: Shell, client: Client) -> None:
    """Delayed, snoozed, rerouted and held tasks are scheduled too. Cancelling spares them."""
    held_refund(client)
    agent = coordq.Agent("a")

    @agent.task(max_attempts=2, backoff=coordq.Backoff.fixed(3600))
    def parse(ctx: coordq.Context[Client]) -> None:
        ctx.step("parse", int, "no number")

    in_step = parse.enqueue(client).id
    run_burst(client, agent)

    def put_back(kind: str, body: object) -> str:
        task_id = client.tasks.enqueue("job").id
        finish_task(client, claim_task(client, "job"), kind, body, HOUR_MS)
        return task_id

    retrying = {put_back("retry", failure("down")), in_step}
    put_back("reroute", failure("unreadable") | {"rerouted_to": ""})
    client.tasks.enqueue("job", delay=3600)
    put_back("snooze", None)

    assert {task["id"] for task in shell.json("list", "--state", "retrying")} == retrying
    assert client.tasks.count(state="retrying").count == 2
    assert shell.json("cancel", "--state", "retrying", "--yes") == {"cancelled": 2}
    assert client.tasks.count(state="scheduled").count == 4

"""What the commands say about tasks whose results have expired, and `coordq history`."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.work.tasks.calls.code_versions import add_deploy
from tests.fixtures.commands import Shell
from tests.work.shard_client import ShardClient
from tests.work.tasks.history.test_history import end, expire
from tests.work.tasks.history.test_stats_by_name import run_for


@pytest.fixture
def shard(client: Client) -> ShardClient:
    return ShardClient(client.engine)


@pytest.fixture
def task_id(shard: ShardClient) -> str:
    """A task that has succeeded in its second attempt."""
    task_id = shard.enqueue("job", {"text": "secret plan"}, tenant="acme")
    end(shard, shard.claim_only(), "retry", "no route")
    end(shard, shard.claim_only(), "succeeded", release="v2", units=1200)
    return task_id


@pytest.mark.parametrize("has_expired", [False, True])
def test_show_has_the_runs_of_a_task(
    shell: Shell, shard: ShardClient, task_id: str, *, has_expired: bool
) -> None:
    """Arguments go with the record, and the rest stays."""
    if has_expired:
        expire(shard, task_id)

    text = shell("show", task_id).stdout
    shown = shell.json("show", task_id)

    for line in ("tenant\tacme", "release\tv2", "cost\t1,200 units", "duration\t", "started\t"):
        assert f"\n{line}" in text
    assert "(release v1): exception: Boom: no route" in text
    assert ("secret plan" in text) is not has_expired
    assert (shown["state"], shown["expired"], shown["cost"]) == ("succeeded", has_expired, 1200)
    assert [error["message"] for error in shown["errors"]] == ["no route"]


def test_show_says_that_a_crashed_run_is_not_in_the_cost(
    shell: Shell, shard: ShardClient, task_id: str
) -> None:
    """Otherwise the cost would contradict the budget, which is shown in the next line."""
    crashed_id = shard.enqueue()
    shard.release(shard.claim_only(), reason="crash")
    end(shard, shard.claim_only(), "succeeded", units=4)

    assert "\ncost\t4 units, without the runs that crashed\n" in shell("show", crashed_id).stdout
    assert "crashed" not in shell("show", task_id).stdout


def test_other_commands_know_an_expired_task(
    shell: Shell, shard: ShardClient, task_id: str
) -> None:
    """None of them says that it may never have existed."""
    expire(shard, task_id)

    listed = shell("list", "--tenant", "acme")

    assert task_id in listed.stdout
    assert "result expired" in listed.stdout
    assert "reaches back to" in listed.stderr
    assert "reaches back" not in shell("list", "--state", "ready").stderr
    for command in ("result", "cancel", "retry", "retry --from ask", "task logs", "task progress"):
        refused = shell(*command.split(), task_id)
        assert refused.exit_code == 3
        assert "has ended as succeeded" in refused.stderr, command
    assert "succeeded at attempt 2" in shell.line("why", task_id)


def test_stats_name_the_task_that_a_deploy_has_made_slow(shell: Shell, shard: ShardClient) -> None:
    """Nobody should have to compare the numbers of two releases."""
    for release, duration_ms in (("v1", 1_000_000), ("v2", 30_000_000)):
        shard.run(add_deploy(release, ["shop"]))
        for _ in range(3):
            run_for(shard, duration_ms, release)
    shard.enqueue("ask")
    end(shard, shard.claim_only(served=("ask",)), "succeeded", units=70)

    rows = shell("history", "stats").stdout.splitlines()[1:]
    costliest = shell.json("history", "stats", "--period", "day", "--sort", "cost")[0]
    one_name = shell("history", "stats", "job").stdout

    assert [row.split("\t")[0] for row in rows] == ["job", "ask"]
    assert rows[0].endswith("times slower since release v2")
    assert (costliest["name"], costliest["total"]["cost"]) == ("ask", 70)
    assert "\nv2\t3\t" in one_name
    assert [deploy["release"] for deploy in shell.json("history", "deploys")] == ["v1", "v2"]


def test_bounds_that_are_not_given_stay(shell: Shell) -> None:
    """So one of them can be changed without knowing the others."""
    shell.json("history", "set", "--max-age", "30d")
    shell.json("history", "set", "--max-bytes", "1MiB")

    info = shell.json("history", "info")

    assert (info["max_tasks"], info["max_age_ms"]) == (100_000, 30 * 86_400_000)
    assert info["max_bytes"] == 2**20
    assert shell("history", "set").exit_code == 2


@pytest.mark.parametrize("bound", ["--max-age", "--max-bytes"])
def test_a_bound_without_its_unit_deletes_nothing(shell: Shell, bound: str) -> None:
    """Whoever types 30 means days or megabytes."""
    before = shell.json("history", "info")

    refused = shell("history", "set", bound, "30")

    assert refused.exit_code == 2
    assert "needs a unit" in refused.stderr
    assert shell.json("history", "info") == before


def test_info_says_how_far_the_history_reaches(shell: Shell, shard: ShardClient) -> None:
    """That tells an operator whether the history is large enough, and an empty one has no date."""
    assert "reaches back to\t-\n" in shell("history", "set", "--max-tasks", "5000").stdout
    shard.enqueue()
    end(shard, shard.claim_only(), "succeeded")
    assert " ago)\n" in shell("history", "info").stdout


def test_an_expired_task_shows_only_what_it_had(shell: Shell, shard: ShardClient) -> None:
    """Empty fields would suggest that something had been lost with the result."""
    task_id = shard.enqueue()
    end(shard, shard.claim_only(), "succeeded")
    expire(shard, task_id)

    shown = shell("show", task_id).stdout

    assert "attempts:" not in shown
    assert "\ntenant" not in shown

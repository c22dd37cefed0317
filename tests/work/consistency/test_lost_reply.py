"""A script ran, but its reply was lost: repeating the call has one effect.

Whatever the script did before, and whatever the repetition did, the indexes must show that it
happened once.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import tests.work.consistency.lost_reply_flows
import tests.work.consistency.lost_reply_leader
import tests.work.consistency.lost_reply_limits
import tests.work.consistency.lost_reply_schedules
import tests.work.consistency.lost_reply_tenants
import tests.work.consistency.lost_reply_waits  # noqa: F401 - they register their cases
from coordq.engine import scripts
from coordq.engine.sync_engine import Engine, open_engine
from coordq.work.tasks.calls import enqueue as ordering
from tests.lost_reply import (
    all_calls,
    assert_one_effect,
    assert_receipts_suffice,
    drop_next_reply,
    on_each_engine,
    uncovered_scripts,
)
from tests.proxy import LossyProxy
from tests.work.consistency.lost_reply_cases import CASES
from tests.work.shard_client import ShardClient, task_requests


@pytest.fixture
def proxied(proxy: LossyProxy, namespace: str) -> Iterator[Engine]:
    """An engine behind a proxy that loses replies."""
    with open_engine(proxy.url, namespace=namespace) as engine:
        yield engine


@on_each_engine(CASES)
def test_a_lost_reply_has_one_effect(
    shard: ShardClient, proxy: LossyProxy, name: str, kind: str
) -> None:
    """The engine repeats the call by itself."""
    assert_one_effect(CASES, name, shard, proxy, kind)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["enqueue", "claim_two", "finish_and_claim"])
def test_a_lost_request_is_sent_again(
    shard: ShardClient, proxy: LossyProxy, proxied: Engine, name: str
) -> None:
    """The caller cannot tell it from a lost reply."""
    call, check = CASES[name](shard)
    script = scripts.load(call.script)
    shard.execute("SCRIPT", "LOAD", script.source)
    proxy.drop_request(script.sha.encode())

    answer = proxied.run(call)

    if name != "finish_and_claim":
        check(answer)
    else:
        assert answer.statuses == ("ok",)


@pytest.mark.integration
def test_every_script_of_the_package_has_a_case(shard: ShardClient) -> None:
    """A new script has to pass the same test."""
    folders = "tasks", "claims", "schedules", "flows", "limits", "journal", "catalog", "run_cache"

    # The other scripts of the engine only set up a connection, so that folder is not listed.
    assert uncovered_scripts(CASES, shard, *folders) == {
        "engine/check_data_loss",
        "engine/move_timers",
        "engine/tick",
    }


@pytest.mark.integration
def test_several_calls_survive_a_lost_reply(
    shard: ShardClient, proxy: LossyProxy, proxied: Engine
) -> None:
    """run_many has sent more calls after the one whose reply is lost."""
    batches = [task_requests(50) for _ in range(6)]
    calls = [ordering.enqueue_many(batch, on_full="wait") for batch in batches]
    drop_next_reply(shard, proxy, calls[0])

    receipts = proxied.run_many(calls)

    assert [receipt.id for each in receipts for receipt in each] == [
        each.id for batch in batches for each in batch
    ]
    assert shard.queue().ready == 300


@pytest.mark.long
def test_a_flushed_script_cache_is_no_problem(shard: ShardClient) -> None:
    """After a restart, or SCRIPT FLUSH, the text of the script is sent once."""
    for call in all_calls(CASES, shard):
        shard.execute("SCRIPT", "FLUSH")
        shard.run(call)


def test_a_late_repeat_needs_only_its_receipt(shard: ShardClient, proxy: LossyProxy) -> None:
    """Others may have changed or deleted anything since the first copy."""
    assert_receipts_suffice(CASES, shard, proxy)

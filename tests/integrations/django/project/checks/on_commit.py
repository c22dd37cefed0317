"""`delay` in real transactions, with the Redis of the settings."""

import asyncio
import os
from contextlib import suppress
from typing import Any

from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import transaction
from django.http import QueryDict
from django.test import TransactionTestCase, override_settings

from coordq import (
    Agent,
    Middleware,
    OutgoingTask,
    SyncContext,
    connect,
    connect_async,
    get_client,
    new_id,
)
from coordq.errors import InvalidArguments, PayloadTooLarge, QueueFull, Refused
from coordq.testing import run_burst

sent: list[Any] = []


class Record(Middleware):
    def after_enqueue(self, task: OutgoingTask, handle: Any) -> None:
        sent.extend(get_client().tasks.get(handle.id).args.get("words", ()))  # type: ignore[union-attr]


agent = Agent("checks", middleware=[Record()])


@agent.task
def say(words: list[Any]) -> None: ...


@agent.task
def save(form: dict[str, Any]) -> None: ...


@agent.task
def store(ctx: SyncContext, inside: str) -> None:
    ctx.step("around", transaction.atomic(lambda: None))
    with suppress(Refused), transaction.atomic():
        if inside == "step":
            ctx.step("inside", int)
        if inside == "checkpoint":
            ctx.checkpoint("inside")


class OnCommitTests(TransactionTestCase):
    databases = {"default", "other"}  # noqa: RUF012 - as Django declares it

    def setUp(self) -> None:
        sent.clear()
        self.enterContext(override_settings(COORDQ={**settings.COORDQ, "NAMESPACE": new_id()}))

    def assert_refused(self, code: str, use: Any) -> None:
        with self.assertRaises(Refused) as refusal:  # noqa: PT027 - this is no pytest
            use()
        assert refusal.exception.code == code

    def test_arguments_are_checked_and_copied_at_the_call(self) -> None:
        mistake: Any = 3
        with transaction.atomic():
            words = ["kept"]
            handle = say.delay(words)
            task_uuid = handle.uuid
            words.append("changed later")
            self.assertRaises(InvalidArguments, say.delay, mistake)  # noqa: PT027
            self.assertRaises(PayloadTooLarge, say.delay, ["x" * 2**20])  # noqa: PT027
            self.assertRaises(InvalidArguments, save.delay, QueryDict("tag=a&tag=b"))  # noqa: PT027
            self.assert_refused("not-committed", handle.result)
            assert get_client().tasks.list() == []

        assert sent == ["kept"]
        assert (handle.describe().uuid, handle.created) == (task_uuid, True)

    def test_a_rollback_drops_only_its_own_tasks(self) -> None:
        with transaction.atomic():
            say.delay(["kept"])
            with suppress(KeyError), transaction.atomic():
                in_savepoint = say.delay(["savepoint"])
                raise KeyError
            self.assert_refused("rolled-back", lambda: in_savepoint.id)
        with suppress(KeyError), transaction.atomic():
            outermost = say.delay(["outermost"])
            raise KeyError
        say.delay(["at once"])

        assert sent == ["kept", "at once"]
        self.assert_refused("rolled-back", outermost.describe)
        assert "not enqueued" in repr(outermost)

    def test_a_task_waits_for_all_open_transactions(self) -> None:
        with transaction.atomic():
            with transaction.atomic(using="other"):
                say.delay(["both"])
            assert sent == []
            with suppress(KeyError), transaction.atomic(using="other"):
                say.delay(["one is rolled back"])
                raise KeyError

        assert sent == ["both"]

    def test_a_unique_task_has_its_id_after_the_commit(self) -> None:
        first = say.options(unique="key").delay([])
        with transaction.atomic():
            second = say.options(unique="key").delay([])
            self.assert_refused("not-committed", lambda: second.id)

        assert (second.id, second.created) == (first.id, False)

    def test_one_failed_send_drops_nothing_else(self) -> None:
        get_client().queues.set("full", max_backlog=1)
        to_full_queue = say.options(queue="full", on_full="reject")
        to_full_queue.delay([])

        with self.assertLogs("coordq.django") as logs, transaction.atomic():
            refused = to_full_queue.delay(["refused"])
            say.delay(["next"])
            transaction.on_commit(lambda: sent.append("callback"))

        assert sent == ["next", "callback"]
        assert "'say'" in logs.output[0]
        self.assertRaises(QueueFull, refused.describe)  # noqa: PT027

    def test_async_code_waits_for_the_transaction_around_it(self) -> None:
        with transaction.atomic():
            handle = async_to_sync(say.delay_async)(["async"])
            assert sent == []

        assert asyncio.run(handle.describe()).args == {"words": ["async"]}

    def test_other_ways_enqueue_at_once(self) -> None:
        with transaction.atomic():
            say.enqueue(get_client(), ["with a client"])
            with override_settings(COORDQ={**settings.COORDQ, "ENQUEUE_ON_COMMIT": False}):
                say.delay(["setting"])
            assert sent == ["with a client", "setting"]

    def test_manual_transactions_are_refused(self) -> None:
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)  # noqa: FBT003 - as Django takes it

        self.assert_refused("manual-transaction", lambda: say.delay([]))
        with transaction.atomic():  # its end commits nothing either
            self.assert_refused("manual-transaction", lambda: say.delay([]))
        transaction.rollback()

    def test_a_rollback_to_a_manual_savepoint_drops_the_later_tasks(self) -> None:
        with transaction.atomic():
            say.delay(["before"])
            savepoint = transaction.savepoint()
            dropped = say.delay(["dropped"])
            transaction.savepoint_rollback(savepoint)
            say.delay(["after"])

        assert sent == ["before", "after"]
        self.assert_refused("rolled-back", dropped.describe)

    def test_a_process_that_is_forked_in_a_transaction_is_refused(self) -> None:
        with transaction.atomic():
            if not (child := os.fork()):
                try:
                    self.assert_refused("forked-transaction", lambda: say.delay(["child"]))
                    os._exit(0)
                finally:
                    os._exit(1)
            assert os.waitpid(child, 0) == (child, 0)
            say.delay(["parent"])

        assert sent == ["parent"]

    def test_a_task_may_depend_on_another_of_its_transaction(self) -> None:
        with transaction.atomic():
            first = say.delay(["first"])
            second = say.options(depends_on=first).delay(["second"])
            second_id = second.id
            assert sent == []

        assert get_client().tasks.get(second_id).spec.depends_on == (first.id,)

    def test_connect_uses_the_settings(self) -> None:
        async def read_name(task_id: str) -> str:
            async with connect_async() as client:
                return (await client.tasks.get(task_id)).name

        task_id = say.delay([]).id

        with connect() as client, connect(namespace="other") as other:
            assert client.tasks.get(task_id).name == asyncio.run(read_name(task_id)) == "say"
            assert other.namespace == "other"

    def test_a_step_or_checkpoint_inside_a_transaction_fails_the_task(self) -> None:
        step, checkpoint, right = [store.delay(what) for what in ("step", "checkpoint", "")]

        run_burst(get_client(), agent)

        for handle, method in ((step, "step"), (checkpoint, "checkpoint")):
            task = handle.describe()
            assert (task.state, task.attempt) == ("failed", 1)
            assert f"ctx.{method} cannot be called inside a database" in str(task.error)
        assert right.describe().state == "succeeded"

"""The InlineRunner in a TestCase. The settings have `EAGER`, and a Redis that does not exist."""

from contextlib import suppress

from django.db import transaction
from django.test import TestCase, TransactionTestCase
from django_tasks import task
from shop.models import Order
from shop.tasks import agent, confirm_order, count_orders

from coordq import Agent, Middleware, OutgoingTask, SyncContext, Task, get_client
from coordq.testing import InlineRunner


@agent.task
def with_step(ctx: SyncContext) -> int:
    return ctx.step("count", Order.objects.count)


@task
def django_task() -> int:
    return int(Order.objects.count())


class Track(Middleware):
    def before_enqueue(self, task: OutgoingTask) -> None:
        Order.objects.create(email=task.name)

    def after_enqueue(self, task: OutgoingTask, handle: object) -> None:
        Order.objects.create(email="stored")

    def on_end(self, task: Task) -> None:
        Order.objects.create(email=task.state)


@Agent("tracked", middleware=[Track()]).task(name="export")
def export() -> None: ...


def new_order() -> int:
    return int(Order.objects.create(email="ada").pk)


def confirmed() -> int:
    return int(Order.objects.filter(confirmed=True).count())


class EagerSettingTests(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        with transaction.atomic():
            confirm_order.options(delay=3600).delay(new_order())

    def test_the_first_task_may_come_inside_a_transaction(self) -> None:
        assert confirmed() == 1


class RunnerTests(TestCase):
    def setUp(self) -> None:
        self.runner = self.enterContext(InlineRunner())

    def test_all_kinds_of_tasks_see_the_transaction(self) -> None:
        new_order()

        assert count_orders.delay().result() == 1
        assert with_step.delay().result() == 1
        result = django_task.enqueue()
        result.refresh()
        assert result.return_value == 1

    async def test_an_async_test_shares_it_too(self) -> None:
        order = await Order.objects.acreate(email="ada")

        await confirm_order.delay_async(order.pk)

        assert await (await count_orders.delay_async()).result() == 1
        assert (await Order.objects.aget()).confirmed
        assert with_step.delay().describe().result == 1

    async def test_hooks_may_use_the_orm_under_async_code(self) -> None:
        await export.delay_async()

        rows = [order.email async for order in Order.objects.order_by("pk")]
        assert rows == ["export", "stored", "succeeded"]

    def test_it_waits_for_the_blocks_of_the_application(self) -> None:
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            with transaction.atomic(savepoint=False):
                confirm_order.delay(new_order())
            assert self.runner.enqueued == []

        assert (confirmed(), len(self.runner.enqueued)) == (1, 1)

    def test_a_step_is_not_refused_for_the_transaction_of_its_caller(self) -> None:
        with transaction.atomic():
            assert with_step.enqueue(get_client()).result() == 0

    def test_a_rollback_drops_the_task(self) -> None:
        for savepoint in (True, False):
            with suppress(KeyError), transaction.atomic(savepoint=savepoint):
                confirm_order.delay(new_order())
                raise KeyError

        assert self.runner.enqueued == []

    def test_an_error_is_raised_where_the_block_ends(self) -> None:
        with self.assertRaises(Order.DoesNotExist), transaction.atomic():  # noqa: PT027
            confirm_order.delay(0)
            confirm_order.delay(new_order())

        assert confirmed() == 1


class RealTransactionTests(TransactionTestCase):
    def test_a_task_runs_after_the_commit(self) -> None:
        with InlineRunner():
            with transaction.atomic():
                confirm_order.delay(new_order())
                assert confirmed() == 0
            assert confirmed() == 1

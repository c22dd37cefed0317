"""The rows of the outbox, with two databases and the Redis of the settings."""

from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.db.models import signals
from django.test import TestCase, TransactionTestCase, override_settings

from coordq import Agent, get_client, new_id
from coordq.engine import keys
from coordq.errors import DuplicateTask, Refused, TaskNotFound
from coordq.integrations.django.models import UnsentTask
from coordq.integrations.django.outbox import KNOWN_MS, send_late_tasks
from coordq.testing import run_burst

agent = Agent("outbox")


@agent.task
def say(word: str) -> None: ...


def rows(alias: str = "default") -> Any:
    return UnsentTask.objects.using(alias)


def send_all(namespace: str = "") -> None:
    rows().update(due_ms=0)
    send_late_tasks(namespace or get_client().namespace)


def skip_later_callbacks() -> None:
    transaction.on_commit(set().pop)


def leave_in_outbox(task: Any, word: str) -> None:
    with suppress(KeyError), transaction.atomic():
        skip_later_callbacks()
        task.delay(word)


def known_ms(task_id: str) -> int:
    engine = get_client().engine
    return int(engine.execute(0, "PTTL", keys.known_id(keys.root(engine.namespace, 0), task_id)))


def fail_to_delete(execute: Any, sql: str, *others: Any) -> Any:
    if sql.startswith("DELETE"):
        raise DatabaseError
    return execute(sql, *others)


def words() -> list[str]:
    return sorted((task.args or {})["word"] for task in get_client().tasks.list())


class OutboxTests(TransactionTestCase):
    databases = {"default", "other"}  # noqa: RUF012 - as Django declares it

    def setUp(self) -> None:
        self.enterContext(override_settings(COORDQ={**settings.COORDQ, "NAMESPACE": new_id()}))

    def test_the_migration_matches_the_model(self) -> None:
        call_command("makemigrations", "coordq", check=True, dry_run=True)

    def test_a_row_lasts_until_the_send_and_sends_no_signal(self) -> None:
        def enqueue_again(**_: Any) -> None:
            say.delay("again")

        for signal in (signals.post_save, signals.post_delete):
            signal.connect(enqueue_again)
            self.addCleanup(signal.disconnect, enqueue_again)

        with transaction.atomic():
            say.delay("once")
            assert rows().count() == 1

        assert (rows().count(), len(get_client().tasks.list())) == (0, 1)

    def test_a_task_that_django_skips_is_sent_with_all_its_options(self) -> None:
        with suppress(KeyError), transaction.atomic():
            skip_later_callbacks()
            first = say.options(tenant="acme", priority="high", delay=60).delay("é\0")
            second = say.options(depends_on=first, delay=5).delay("second")
        with self.assertRaisesRegex(Refused, "in the outbox"):  # noqa: PT027 - this is no pytest
            first.describe()

        send_late_tasks(get_client().namespace)
        send_all("another-namespace")
        assert get_client().tasks.list() == []
        send_all()

        task = get_client().tasks.get(first.id)
        assert (task.args, task.state) == ({"word": "é\0"}, "scheduled")
        assert (task.spec.tenant, task.spec.priority) == ("acme", "high")
        spec = get_client().tasks.get(second.id).spec
        assert (spec.depends_on, spec.delay_ms) == ((first.id,), 5000)
        assert not rows().exists()

    def test_a_row_that_outlasts_its_task_does_not_repeat_it(self) -> None:
        with transaction.atomic():
            handle = say.delay("once")
            row = rows().get()
        run_burst(get_client(), agent)
        engine = get_client().engine
        engine.execute(0, "DEL", keys.task(keys.root(engine.namespace, 0), handle.id))  # expired

        row.save()
        send_all()

        self.assertRaises(TaskNotFound, handle.describe)  # noqa: PT027
        assert not rows().exists()

    def test_redis_keeps_an_id_for_long_only_while_its_row_exists(self) -> None:
        with transaction.atomic():
            first = say.delay("first")
            second = say.options(depends_on=first).delay("second")
            chosen = say.options(id=new_id()).delay("chosen")
        with connection.execute_wrapper(fail_to_delete), transaction.atomic():
            kept = say.delay("kept")
            kept_second = say.options(depends_on=kept).delay("kept second")

        run_burst(get_client(), agent)

        assert all(0 < known_ms(handle.id) <= KNOWN_MS for handle in (first, second))
        assert all(known_ms(handle.id) > KNOWN_MS for handle in (chosen, kept, kept_second))

    def test_a_late_row_does_not_replace_a_newer_call(self) -> None:
        for mode in ("replace", "debounce", "keep-last"):
            unique = say.options(unique=mode, on_duplicate=mode, delay=60)
            unique.delay("v0")
            leave_in_outbox(unique, "v1")
            leave_in_outbox(unique.options(id=new_id()), "v2")
            unique.delay("v3")

        send_all()

        assert (words(), rows().count()) == (["v3"] * 3, 0)

    def test_a_late_row_does_not_run_after_a_newer_call(self) -> None:
        unique = say.options(unique="key", on_duplicate="keep-last")
        leave_in_outbox(unique, "v1")
        unique.delay("v2")
        run_burst(get_client(), agent)

        send_all()

        assert (get_client().tasks.list(state="ready"), rows().count()) == ([], 0)

    def test_a_late_row_replaces_an_older_call(self) -> None:
        unique, old_id = say.options(unique="key", on_duplicate="replace"), new_id()
        with suppress(KeyError), transaction.atomic():
            unique.delay("v1")
            skip_later_callbacks()
            unique.delay("v2")
        send_all()
        assert words() == ["v2"]

        leave_in_outbox(unique.options(id=old_id), "v3")
        send_all()
        assert words() == ["v3"]

    def test_a_task_for_a_full_queue_is_kept_and_holds_up_no_other(self) -> None:
        get_client().queues.set("full", max_backlog=1)
        blocker = say.options(queue="full").delay("blocker")
        with self.assertLogs("coordq.django"), suppress(KeyError), transaction.atomic():
            kept = say.options(queue="full", on_full_timeout=0.01).delay("kept")
            skip_later_callbacks()
            other = say.delay("other")

        with self.assertLogs("coordq.django", "ERROR"):
            send_all()
        assert "is full" in rows().get().error
        assert get_client().tasks.get(other.id)

        blocker.cancel()
        send_all()
        assert get_client().tasks.get(kept.id).state == "ready"

    def test_a_duplicate_that_the_caller_rejects_is_not_kept(self) -> None:
        unique = say.options(unique="key", on_duplicate="reject")
        unique.delay("first")

        with self.assertLogs("coordq.django"), transaction.atomic():
            second = unique.delay("second")

        self.assertRaises(DuplicateTask, second.describe)  # noqa: PT027
        assert not rows().exists()

    def test_the_row_is_in_the_database_that_commits_last(self) -> None:
        for outer, inner in (("default", "other"), ("other", "default")):
            with transaction.atomic(using=outer):
                with transaction.atomic(using=inner):
                    say.delay("both")
                with suppress(KeyError), transaction.atomic(using=inner):
                    say.delay("rolled back")
                    raise KeyError
                assert (rows(outer).count(), rows(inner).count()) == (1, 0)
            assert not rows(outer).exists()


class QueryCountTests(TestCase):
    def test_a_test_case_gets_no_additional_queries(self) -> None:
        with self.assertNumQueries(0), self.captureOnCommitCallbacks(execute=True):
            say.delay("word")

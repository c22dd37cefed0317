"""coordq in a Django project: add "coordq.integrations.django" to INSTALLED_APPS.

**Settings.** All keys of the setting `COORDQ` are optional, and `manage.py check` reports invalid
ones. `coordq.get_client()` and `coordq.connect()` both use them.

- `URL`, `NAMESPACE` and `CONSENSUS` override `COORDQ_URL`, `COORDQ_NAMESPACE` and
  `COORDQ_CONSENSUS`.
- `REDIS_TIMEOUT` is how long to keep trying Redis, 10 seconds by default.
- With `ENQUEUE_ON_COMMIT` set to False, tasks are enqueued at once inside transactions too, and
  workers read the outbox only when they start.
- With `EAGER` set to True, tasks run in the process that enqueues them, for tests.
- `AUTODISCOVER` is the module to import from each app, "tasks" by default.
- `IMPORTS` lists additional modules that define agents.
- `TASKS_MIDDLEWARE` lists middleware classes for `django.tasks`, as dotted paths.

**Workers.** A worker imports the project as `discover_agents` does, so it has the same signal
receivers as your site, and finds tasks in any module that is imported on the way. Task names must
be unique in the project. If several apps use the same function names, create their agents with
`qualified_names=True`.

The plain `coordq worker` sets Django up and finds your tasks if `DJANGO_SETTINGS_MODULE` is set. It
connects to Redis before it reads your settings, so it also needs `COORDQ_URL`. In a fleet file,
write `targets = ["django"]`.

**Enqueueing in a transaction.** `delay` checks and copies the arguments at once, and sends the task
when the open transactions of all databases have committed. A rollback of the inner `atomic()`
block, or to an earlier savepoint, drops the task too. To enqueue immediately, pass a client:
`task.enqueue(coordq.get_client(), ...)`.

Before the commit, you can only read the handle's `id`, or its `uuid` for a UUIDField. Anything else
raises Refused (`not-committed`), and so does reading the ID of a task with a unique key, which may
turn out to be that of an existing task. After a rollback, any use of the handle raises Refused
(`rolled-back`). In a process that was forked inside the transaction, `delay` raises Refused
(`forked-transaction`).

**The outbox.** A task's row stays in `coordq_unsenttask` if Redis is unreachable, the queue stays
full, an earlier `on_commit` callback raises, or the process dies. A worker then enqueues the task
within half a minute of when that is possible again. The handle's `id` stays valid, but any other
use raises Refused (`in-outbox`), and the task gets no `after_enqueue` hook.

Such a task may arrive after tasks that were enqueued later. Where the last call of a unique key
wins, Redis drops the task if a later call of `delay` has overtaken it. Redis remembers that later
call until an hour after its task has ended, and for at most a day.

If Redis rejects a task from the outbox, the worker logs the error, saves it in the row, and tries
again each minute. Only a rejection that you have asked for with `on_full="reject"` or
`on_duplicate="reject"` is final, and the handle raises it.

The outbox costs an `INSERT` and a `DELETE` for each task, and a small key in Redis. That key stays
for ten minutes, or for a day if the row was left to a worker. A `TestCase` and an `InlineRunner`
write no rows.

Each database needs the table, except those that your router's `allow_migrate` excludes. Without the
table, a send that fails raises its error where the transaction ends, after the commit.

**Transactions in tasks.** A transaction must begin and end in the same function. If a call leaves
an `atomic` block open, for example in a dependency with `yield`, the transaction is rolled back,
and the attempt fails with the code `open-transaction`.

With autocommit off, call `transaction.commit()` before each step or checkpoint, and at the end of
each step. On a database other than Postgres or SQLite, turn autocommit on again too.

Each run of an async task gets a thread of its own for the async ORM and `sync_to_async`, as a
request does under ASGI. Its connections are closed when the run waits or ends.

**Tests.** An `InlineRunner` does not wait for the transaction that `TestCase` puts around each
test. It does wait for your own `atomic()` blocks, so a task runs when the view's block ends, and
never after a rollback.

`EAGER` also covers `setUpTestData`. A test can still enter a runner of its own, to start with an
empty queue or to decide when tasks run. To give every test a runner under pytest-django, add these
fixtures to `conftest.py`. The first one covers `setUpTestData`:

    @pytest.fixture(scope="session", autouse=True)
    def no_real_redis():
        with InlineRunner():
            yield

    @pytest.fixture(autouse=True)
    def empty_queue(coordq_runner):
        pass

To test concurrency or listeners, give `discover_agents()` to an `InProcessWorker`. Its tasks run in
other threads and see only committed rows, so you need a `TransactionTestCase`. On SQLite, pass
`concurrency=1`. Such a worker rejects tasks with `isolation="process"`, because their process would
use your real database.
"""

from coordq.integrations.django.discovery import discover_agents
from coordq.work.handlers.default_client import get_async_client, get_client

__all__ = ["discover_agents", "get_async_client", "get_client"]

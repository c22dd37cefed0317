"""`coordq worker`, and what `coordq rq worker` shares with it."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.process_options import PROCESS_SECTIONS, settings_options, take_settings
from coordq.interfaces.cli.shared_options import worker_targets
from coordq.work.worker.settings import WorkerSettings

_EXAMPLES: Final = """\b
Examples:
  coordq worker ./workers --processes 4
  coordq worker app.tasks:agent --queues critical:5,default --reload
"""
WORKER_SECTIONS: Final = {
    "Stops and restarts": (
        "--drain-timeout --max-tasks-per-child --max-rss --stall-after --stall-policy "
        "--heartbeat-interval --lease"
    ),
    **PROCESS_SECTIONS,
}
_SECTIONS: Final = {
    "Everyday options": (
        "--processes --concurrency --threads --max-cached-runs --queues --burst --reload --preload"
    ),
    **WORKER_SECTIONS,
}


@click.command("worker", cls=CLICommand, sections=_SECTIONS, epilog=_EXAMPLES)
@click.argument("targets", nargs=-1, envvar="COORDQ_WORKER_TARGETS")
@settings_options(WorkerSettings)
@consensus_option
def worker_command(cli: GlobalOptions, *, targets: tuple[str, ...], **options: Any) -> None:
    """Start a worker that runs tasks.

    TARGETS are the files, folders or modules that define agents, optionally with :object. The
    default is ./workers, or with DJANGO_SETTINGS_MODULE the Django project. The first SIGTERM or
    Ctrl-C lets running tasks finish; the second one interrupts them, and other workers run them
    again.

    \f

    ### Targets

    A folder stands for the Python files directly in it, and a package for its `__init__.py`. The
    worker warns if it has skipped files with tasks below a folder or package that you have named.
    If the application cannot be imported, the worker logs the full traceback and exits.

    In a folder, the worker loads all Python files except tests, `setup.py` and files that start
    with an underscore. Put shared code into a file such as `_shared.py`, and import it with `from
    ._shared import x`. Task names must be unique across the files, unless their agents meet the
    conditions for sharing a name. `coordq fleet init` starts the folder ./workers with a copy of
    `echo.py`.

    With `--reload`, running tasks finish with the old code beside the new processes, so more than
    `--concurrency` tasks can run for that time.

    ### The URL from your settings

    Your application can choose its Redis and namespace when it is imported, with `coordq.configure`
    or by loading COORDQ_URL and COORDQ_NAMESPACE from a `.env` file. A worker that was started
    without these values uses the application's. It starts on the embedded server, claims nothing
    there, and then starts again on your Redis. To avoid the second import, pass `--url`, set
    COORDQ_URL, or use `coordq.run_worker`.

    If the worker was given a different Redis or namespace than the application sets, it exits with
    an error that names both. The credentials may differ. `load_dotenv()` does not replace what the
    worker was given, unless you pass `override=True`. `coordq dev` and `coordq fleet up` also start
    other processes, so you must give them the URL.

    ### Concurrency and prefetching

    `--concurrency` can be at most 4,096. A process normally claims only as many tasks as it has
    free slots. In a backlog of tasks that take less than 10 ms, it prefetches: it holds up to four
    times `--concurrency` tasks, and at most 128. Prefetched tasks are shown as running. One that
    gets no slot is back in its queue within 50 ms, without using an attempt. A process with fewer
    than 8 slots never prefetches.

    Idle processes get tasks before busy ones take more, so four tasks go to four idle processes.
    This applies among processes with the same code and queues, on each shard. If idle processes
    have just stopped, a task waits up to half a second for them. Once all are busy, each fills its
    free slots. A process that has a batch handler, or more than 100 queues or 250 tasks, always
    takes as many as it has room for.

    A process that is frozen or blocked can take the wake-up for a task without claiming it. Another
    process then finds the task at its next check. Each process checks every 6 seconds times
    `--processes`, and at least every 24 seconds.

    A worker can serve thousands of queues, but tenants are usually simpler than a queue for each
    customer.

    ### Threads and open files

    A process has two pools of threads, and both grow with `--concurrency`. One runs `def` tasks and
    `def` steps. The other has up to 32 more threads, and runs the calls that async tasks make with
    `asyncio.to_thread` or `run_in_executor(None, ...)`, such as LangGraph's sync nodes. A thread
    starts only when a call needs one.

    `--threads` replaces `--concurrency` in the size of both pools. Lower it if each `def` task
    holds a database connection. Raise it if each task makes many blocking calls at once: a graph
    that runs three sync nodes in parallel needs three times the concurrency. The worker also raises
    AnyIO's limit of 40 threads to that size, unless your code has changed the limit. It connects to
    Redis outside these pools, so a full pool does not delay a reconnect.

    A worker raises its soft limit of open files to 256 plus eight for each slot, as far as the hard
    limit allows. If it gets less than half of that, it logs a warning, since tasks may then fail
    with "Too many open files". Raise the hard limit with `LimitNOFILE=` in systemd or `--ulimit
    nofile=` in Docker.

    ### What the tasks of a process share

    A task that calls `sys.exit` or raises KeyboardInterrupt fails its attempt, and the process
    continues. After `os._exit` or a crash in C code, the process dies, and all its tasks run again.

    If a task calls `os.chdir`, the other tasks see the new directory too. The worker warns if the
    change lasts, and restores the directory when no task is running in that process.

    Tasks may use `multiprocessing`. The process that `os.fork` creates exits when the task's
    function returns, and in an async task it must not `await`. If a task leaves a thread running,
    the process waits two seconds for it when it exits.

    Async tasks run in the main thread. A sync task that needs the main thread, for example for
    `signal.alarm`, has it only with `isolation="process"`.

    ### Runs that wait in memory

    A child process keeps an async handler in memory for up to ten seconds while it waits for a
    child task, a signal or a short sleep. With `--max-cached-runs 0`, every wait is followed by a
    replay. Meanwhile the task is suspended, and holds no slot and no limit except an ordered key.
    It acquires its limits again before it continues, with a new `ctx.fence`, and its `timeout` and
    `ctx.spent` are reset.

    A cached run is evicted after the ten seconds, when its task is cancelled, when its process
    drains, or when that process has no free slot while another process has one. Its `with` and
    `finally` blocks end then. Another worker starts the replay only after that, or when the process
    has been silent for two seconds. Blocks that take more than ten seconds to end are cancelled,
    and after thirty seconds the replay starts regardless.

    A wait ends the run at once if the handler is sync or isolated, if it waits only for approvals
    and long sleeps, or if the cache is full. It also does so if the run holds something that other
    tasks may need: a dependency that is closed after each task, an `async with` of a lock, a
    semaphore, `consensus.lead` or `breakers.guard`, or one of a connection or transaction of
    SQLAlchemy, psycopg, asyncpg, aiomysql or aiosqlite. For middleware, see
    `Middleware.may_span_waits`. Anything else, such as an HTTP client, stays open during the wait,
    and a child task that needs it is held up until the eviction.

    ### The lease

    A shorter `--lease` brings the tasks of a dead machine back sooner. With a longer lease, a
    worker keeps its tasks through a longer freeze or loss of its network, and tasks with an ordered
    key or a concurrency limit of 1 outlast a longer outage of Redis. Such tasks are stopped one
    heartbeat interval before the lease ends, and an ordered listener when its visibility timeout
    ends. A lease does not limit how long a task may run.

    After an outage of Redis, nothing is taken over for one lease. If Redis is only overloaded, a
    worker or supervisor takes no task over until its own heartbeats have been answered in time for
    a whole lease. Redis notices an outage when all workers, supervisors and idle outside agents are
    silent for half a lease, so a shorter outage can end a visibility timeout that is shorter than a
    lease. If none of them was running, only the programs that have seen the outage themselves hold
    back.

    ### Shutdown and signals

    When the drain timeout ends, an async handler gets `asyncio.CancelledError`, and a sync handler
    sees `ctx.cancelled`. A thread that continues for three more seconds is interrupted. A process
    that has been blocked for 10 seconds is killed during a shutdown whatever the `--stall-policy`,
    which counts as a crash of its tasks.

    The parent sends heartbeats until the last child has exited, so no lease expires during a long
    drain. If the shutdown does not finish, for example because nobody reads the worker's log, the
    parent exits with code 1 at most 15 seconds after the drain timeout.

    SIGHUP does not reload a worker. It ends the parent at once, as SIGKILL does, even if that is
    sent to the parent's process group. The children then interrupt their tasks and release them. A
    child whose event loop is blocked exits after five seconds, or after twelve if C code holds the
    GIL. To kill a worker with all of its children at once, send SIGQUIT.

    Each child has its own process group, which is killed when the child ends, even by a crash. So
    Ctrl-C does not reach the subprocesses of tasks. They can use the terminal as standard input and
    output, but cannot open `/dev/tty` to ask for a password.

    A worker can be process 1 of a container. It handles signals and reaps orphaned processes
    itself, so you need no `tini`.

    ### The hand-over of tasks with steps

    After a third of the drain timeout, a run starts no new step. The steps that are running finish
    and are stored, with the steps inside them, and the task goes to the head of its queue. With the
    default timeout, a run that ends within 10 seconds needs no replay, and a deploy repeats no call
    that takes less than 20 seconds. A worker that `coordq fleet up` scales in has no deadline, and
    hands nothing over.

    A hand-over ends the run as a wait does. `except Exception` does not catch it, and the steps in
    `finally` blocks are left to the next worker. Steps in an `except` block or after a cancellation
    count as a clean-up, and continue on the old worker until the drain timeout. So run a long
    fallback after that block.

    In LangGraph, no new node starts, but a node that has begun continues, so that its code does not
    run twice. It starts its next call if a quarter more time is left than the same model or tool
    has taken in that node during the drain. For any other call, the node's slowest model or tool
    counts instead, and at least a tenth of the drain timeout must be left for a model, or a third
    for a tool. Otherwise the node is handed over, and starts again as after a crash. A call that is
    slower than expected is cut off at the drain timeout. If parallel nodes wait for each other's
    locks, the hand-over comes only at the drain timeout.

    ### Tasks that crash their process

    Every task that was running in two crashes becomes a suspect. The worker starts its suspects one
    after another, and gives each a head start, which is at first 10 seconds divided by the worker's
    slots and triples with each further crash. Suspects that wait for their turn hold a slot and
    show as `running`. A suspect that resumes after a wait needs no new head start. Messages that
    crash a listener take turns in the same way.

    A suspect becomes a dead letter when the process crashes while no other suspect is running. If
    other tasks were running, it takes three such crashes in a row. After ten crashes in a row
    beside other suspects, a suspect waits until the others have ended, and then runs alone. A task
    that runs by itself becomes a dead letter at its third crash, or at its fifth if the whole
    worker dies each time. The longer a task runs before it crashes, the longer the search takes,
    and the fewer tasks the worker runs meanwhile.

    A task that is running in five crashes with other causes can become a dead letter, and so can
    one that is the only task in three. A message needs only three crashes, if it is the only
    suspect in the last.

    ### Preloading

    You can also set COORDQ_WORKER_PRELOAD=1, or `preload = true` for a group in a fleet file, and
    `manage.py coordq worker` takes the same option. `coordq rq worker` always forks for each job,
    and its `--preload` names the modules to import first. A worker that spends a tenth of its time
    on repeated imports logs one warning that suggests the option.

    The template process never runs a task, so nothing that one task leaks reaches the next process.
    A restart of the worker loads new code, and so does `--reload`. A child that replaces a recycled
    or crashed one keeps the template's code. If the template dies, running tasks continue. The
    worker then starts a new template from the code on disk, and replaces its children gracefully.
    `--max-rss` also counts the memory that a child shares with the template.

    Code at the top of your modules runs only in the template, while boot hooks and shared resources
    run in each process. Each fork opens its own connections for Django's databases, SQLAlchemy
    engines, redis-py and coordq's clients. It sends its own events and spans for Sentry and
    OpenTelemetry's HTTP exporter. It gets new threads for a ThreadPoolExecutor or QueueListener,
    its own copy of an unused ProcessPoolExecutor or an idle asyncio loop, a new seed for `random`
    and the functions of `numpy.random`, and its own position in files that are open for reading.

    The worker refuses to start if the import has left a psycopg connection or pool of your own, a
    pool whose processes have started, or a program with pipes for input and output. Any other
    network connection is closed in the forks, and HTTP clients reconnect. Any other Python thread
    is missing there. A warning names such connections and threads.

    All forks get the same values from the import, such as a `uuid4()` or the state of your own
    `random.Random()`. Functions that you register with `atexit` run when each fork exits, so they
    must not delete what the others need. `__del__` methods do not run then.

    A `sqlite3` connection, uvloop, CUDA, gRPC, OpenMP and coordq's S3 blob store must not be used
    before the fork, nor may many system libraries on macOS. Libraries such as LightGBM start
    OpenMP's threads when they train or run a model, and a task that uses the library again may then
    hang without any message. Importing such a library is fine, but load and warm up the model in a
    shared resource.

    ### Logs

    A failed attempt is a warning if it will be retried, and an error if not. A task that fails
    outside of a handler, for example because it has expired, is logged a few seconds later by one
    of the workers or supervisors. The message and the traceback of an error are cut to 32,000
    characters each.

    A task that succeeds, or is cancelled or interrupted while it runs, is logged once Redis has
    stored the outcome. That line has no arguments and no result. As JSON, it has `state`, `queue`,
    `duration_ms` and `release`, and the `tenant`, `cost` and `trace_id` if the task has them. The
    duration and the cost are those of the last run. Writing the line matters only for tasks that
    take less than a millisecond. With `--no-log-tasks`, failures are still logged.

    With `--log-format json`, each record has `time`, `level`, `logger` and `message`. During a task
    it also has `task_id`, `task_name` and `attempt`, and the `trace_id` if there is a trace. A
    failed attempt adds `queue`, `reason` and `traceback`. A batch names its first task, and lists
    all of them in `task_ids`. A field of `extra=` that has the same name as one of coordq's gets
    the prefix `extra_`.

    In the text format, too, each record is one line. Line breaks and control characters are
    escaped, and the lines of a traceback begin with `|`, so text from outside cannot forge a
    record. The output of `print()` is left as it is, and goes to stdout line by line, even if that
    is a file or a pipe.

    \b
    Logger             Logs
    coordq.task        Tasks that have ended, and failed attempts of tasks and listeners
    coordq.worker      Starts, shutdowns, crashes of child processes, and outages of Redis
    coordq.supervisor  Elections, dead workers and partitions
    coordq.spawner     The workers that coordq fleet up starts and stops
    coordq.middleware  Hooks that have failed
    coordq.depends     Dependencies that have failed
    coordq.plans       Plans that cannot be synchronized
    coordq.access      The calls of the servers
    coordq.dashboard   The actions in the dashboard

    ### Health checks

    A child process whose event loop is blocked gets no drain time, so a failed liveness probe does
    not wait for the grace period. A task that hangs without blocking the event loop does not fail
    the probe, so give it a timeout. A worker or supervisor with a `--health-port` waits for Redis
    when it starts, and one without exits with code 4.

    ### Rolling deploys

    A worker passes a task whose arguments do not match its code on to the workers of other
    versions. A version counts for ten minutes after its last worker has stopped, because it may
    only be restarting. `coordq why ID` shows what did not match.

    A worker exits if a running worker has one of its task names in another agent. A worker that was
    killed counts as running for up to 30 seconds. Moving a task between two agents of one worker
    needs no extra step. If the task also moves to another module or to other workers, declare it on
    both agents for one release, with `old_agent.task(send_mail.__wrapped__)`. This also applies to
    a periodic task, whose `schedule=` goes only to the new agent. Alternatively, stop the old
    workers before you start the new ones.

    ### The release

    Without `--release`, the release is a hash of your application's Python files: the modules that
    the worker has imported when it starts, and the rest of their packages. The hash does not change
    when you only upgrade a library or edit a template. Name the release if those files differ
    between machines, as local settings do. RQ workers have a release only if you name one.
    """  # noqa: D301 - click's markers
    export_consensus_url(cli)
    start_worker(cli, options, targets=worker_targets(targets), url=cli.url)


def start_worker(cli: GlobalOptions, options: dict[str, Any], **fields: Any) -> None:
    """Runs a worker with a command's options and further settings, and exits with its code."""
    from coordq.work.worker.worker import run_until_stopped

    fields |= take_settings(WorkerSettings, options)
    fields["program"] = click.get_current_context().find_root().info_name
    settings = WorkerSettings(namespace=cli.namespace, **fields)
    raise click.exceptions.Exit(run_until_stopped(settings))

"""Implements the `coordq dashboard` command."""

from __future__ import annotations

import secrets
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import access_rules, http_options
from coordq.interfaces.cli.shared_options import user_name

_EXAMPLES: Final = """\b
Examples:
  coordq dashboard
  coordq dashboard --host 0.0.0.0 --allow-host queue.example.com --token-file tokens.txt
"""


@click.command("dashboard", cls=CLICommand, epilog=_EXAMPLES)
@option("--read-only", "Disable all actions.", is_flag=True)
@http_options(8075)
@consensus_option
def dashboard_command(
    cli: GlobalOptions, *, read_only: bool, host: str, port: int, **access: Any
) -> None:
    """Serve the web dashboard.

    Open the printed link to log in. If you configure your own tokens, the link contains no token
    and the page asks for one. Each action is logged with the user's name. Requires `pip install
    'coordq[web]'`.

    \f

    ### Pages and updates

    Pages update every two seconds, and "Live updates" pauses that. Filters are part of the address,
    so you can bookmark a list. The dashboard stores nothing itself, so you can restart it or run
    several. Tabs that show the same page share what is read from Redis, so many viewers cost little
    more than one. "Sign out" removes the token from the browser.

    The overview shows the leading supervisor, and how much of Redis's memory and connections is in
    use, for the fullest server of a Cluster. "Needs attention" lists every problem and warning of
    `coordq doctor`, the worst first, and the other findings that link to a page. Checks that search
    through tasks, flows or schedules run in the background, and less often the longer they take. In
    a large namespace, their results can be about a minute old.

    The overview also names the queues in which a task has been ready for more than 30 seconds, and
    "Find out why" gives the reason. If you have a task's ID, paste it into "Find by id".

    ### Lists of tasks

    A search or a filtered list looks at up to 10,000 tasks at a time, and says whether it has
    reached the end. If it has not, "Search further" continues, and keeps the hits so far. The
    search covers all states, including succeeded tasks whose `result_ttl` is not over. Secrets,
    expired arguments and arguments in the blob store are not searched.

    "Cancel all that match" applies to a filter, and is not offered for a search. Like every bulk
    action, it applies to the tasks that its question has counted, up to 100,000 at a time.

    The list says when each scheduled task is due. The tab "Retrying" lists the tasks that wait for
    a retry, with their last error and their next attempt. The tab "Held" lists the tasks that are
    held after a deploy. The page of such a task says what did not match, and "Resume" lets it
    continue with the new code, after showing which outcomes may be skipped. You can also cancel it
    there, or retry it from one of its steps.

    ### The page of a task

    "Elapsed time" counts from the task's first start. "Running time" is the part during which a
    worker held the task, so it leaves out suspensions and the delays between attempts. Streamed
    output appears while the task emits it. After the `result_ttl`, the page shows what the history
    has kept.

    If the task runs a plan, the timeline includes the plan's items. Open a step to see its result,
    or the traceback of each attempt. A "model" row has the model's name, the start of its answer,
    the tools that it has asked for, and its tokens. A "tool" row has the tool's name, its arguments
    and the start of its result. A function without `@durable_tool` has no row. A failed call is
    red, even if the framework has passed the error to the model. A LangGraph node is named on the
    rows of its calls, and a node that makes no calls has a "node" row.

    An opened row shows up to 2,000 characters. If `durable_models` has compressed an answer, as it
    does for streams, or if a result is in the blob store, the row may have only the first 100.
    Secret arguments, fields with names such as `password`, and the passwords in URLs are masked
    before the row is stored.

    A tool's row has the first 100 characters of each argument, even if your own code has called the
    tool. To keep a value out of it, pass it as a SecretStr, or in a field with `repr=False`.
    LangChain's injected arguments are left out.

    `client.tasks.steps` returns the contents of the rows as each step's `summary`. Steps that were
    stored without a summary appear under their keys, and the numbers of the other rows do not count
    them. "View as JSON" and `coordq show ID --json` also have the steps' keys, their stored results
    and coordq's own records. They show long values in full, unless those are in the blob store.

    The page of a task that judges have decided verifies the verdict, and shows its value, who
    signed it and who dissented.

    ### Starting a task

    The form has a field for each parameter, filled in with its default if that is a string, a
    number or a boolean. A field that you leave as it is gets the default, whether that is shown or
    not. Type strings and numbers as they are, pick dates and times, write durations as `5m`, and
    write lists, dicts and models as JSON. Enter submits the form, unless the field already has
    several lines.

    If you empty a field, the task receives None if the parameter allows that, and otherwise an
    empty string or its default. A parameter without a type hint, or of a task with
    `check_hints=False`, takes JSON or plain text, so write `"123"` with quotes if you mean a
    string.

    If an argument does not match its type hint, the error appears below its field, and nothing is
    enqueued. The form keeps what you have typed if the network fails, and submitting it twice
    starts only one task.

    In "Start a copy", arguments that you do not edit stay as they were. You have to type secret
    arguments again, including those that are masked inside a model. The copy keeps the tenant, the
    queue, and any required role, capabilities or assignee. Its other options, such as the priority
    and the budget, come from the task's decorator, and it belongs to no flow, plan or parent. You
    cannot copy a task whose arguments have expired or are in the blob store.

    If the decorator sets a unique key and another task holds it, the form names that task, and the
    decorator's `on_duplicate` applies. A key that was passed to `enqueue` is not copied, so the
    copy is refused while a task holds that key.

    Only tasks in the catalog can be started, which excludes RQ's jobs, Django's tasks and coordq's
    built-in tasks. The task of a shell agent needs a token that lists it, as in `tasks=*,shell`.

    ### Dead letters and approvals

    "Requeue" and "Delete" apply to a whole group of dead letters, after you have confirmed its
    size. Errors that differ only in numbers, such as HTTP 404 and HTTP 503, are one group, so use
    "Error contains" to separate them.

    The tab "Messages" lists the messages that a listener could not handle. You can requeue or
    delete one of them, or up to 10,000 that match the search. Click one to read its error and its
    whole body, with secrets masked.

    A task that you approve or reject receives your name and your note. If somebody else has
    answered first, your answer is rejected.

    ### Workers and schedules

    The page of a worker shows its tasks, and the resident memory of its parent and child processes.
    Shared memory is counted for each process, and processes that run a single task or job are left
    out. On macOS the page shows peak memory instead, and includes the children only if the worker
    has a `--health-port`. Draining a worker interrupts its tasks after its `--drain-timeout`. The
    list also has the leading, standby and dead supervisors.

    On the pages of workers and agents, "Errors" counts every attempt that has failed. "Failed"
    means dead letters on every page. The page of schedules shows their next and last runs, and
    which of them are overdue.

    ### Flows and plans

    In the graph of a flow, similar nodes, such as those of a map, share one box that shows how many
    are in each state. A flow that still has more than 300 boxes is shown only as a table. "Retry"
    reruns the nodes that have not succeeded.

    In the graph of a plan, click an item to open its task, or an agent to list its items. In a plan
    of more than 40 items, similar ones share a box. If that leaves too many boxes, the items are
    grouped into stages by their dependencies. Click a box to list its items.

    Below the graph are a board of all items, and the conflicts between edits. The board separates
    queued items from items in progress, shows their latest progress reports, and marks items that
    were restarted because their worker crashed or was stopped. A card shows the cost of the item's
    latest task, its error, and who has sent its earlier rounds back and why.

    "Spending" is the bill of the jobs that have run the plan, with rejected rounds and crashed
    attempts, and the budget of the last run. If the items' ended attempts have reported more, as
    when they were started outside a job, it is their sum. `coordq plan show` prints the same
    figures. A plan whose run has failed or was cancelled says so, and has no expected end.

    Under "Memory", a decision is shown with its votes and their reasons, and "Open" shows an entry
    in full, with its `data`.
    """  # noqa: D301 - click's markers
    # This import fails early if the `web` extra is not installed.
    from coordq.interfaces.dashboard import Caller, create_app
    from coordq.interfaces.dashboard.access import TokenLogin
    from coordq.interfaces.http_server import listen, serve
    from coordq.work.process import logs
    from coordq.work.process.main_process import run_main

    rules = access_rules(**access)
    listener, url = listen(host, port, rules)
    token = "" if rules.tokens else secrets.token_urlsafe(24)
    tokens = rules.tokens or {token: Caller(user_name(), can_write=True, can_approve=True)}
    not_from_file = [key for key, caller in tokens.items() if key == token or caller.is_shared]
    link = f"{url}/?token={token}" if token else f"{url}/"

    without_tokens = replace(rules, tokens={})  # TokenLogin checks the tokens instead.
    announce = partial(cli.print, {"url": link}, link)

    logs.configure("", form="text", level="info", everything=False, role="dashboard")
    with listener:
        login = TokenLogin(tokens, listener.getsockname()[1], link_tokens=not_from_file)
        pages = create_app(cli.client, authorize=login.authorize, read_only=read_only)
        app = login.wrap(pages, rules.max_open_requests)
        run_main(serve(app, listener, without_tokens, announce))

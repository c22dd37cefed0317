"""Implements the `coordq api` command."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import connect_for_server, http_options, run_server

_EXAMPLES: Final = """\b
Examples:
  coordq api
  coordq api --host 0.0.0.0 --allow-host tasks.example.com --token-file api-tokens.txt
"""


@click.command("api", cls=CLICommand, epilog=_EXAMPLES)
@http_options(8077)
def api_command(cli: GlobalOptions, **http: Any) -> None:
    """Serve an HTTP API for services in other languages.

    POST /tasks/NAME with {"args": {...}} enqueues a task, and GET /tasks/ID?wait=30 returns its
    result. /openapi.json describes all operations. The server is stateless, so you can run
    several. Requires `pip install 'coordq[web]'`.

    Enqueueing: A task gets the options of its decorator. A caller can set some options, as in
    "options": {"priority": "high", "delay": 60}, with durations in seconds. The response has a
    `result` if the task has succeeded, and an `error` if it has failed or was cancelled. The
    error's code is rejected, approval-rejected, invalid-arguments, task-cancelled or task-failed.
    /openapi.json has each task's docstring, and the schemas of its arguments and result.

    Repeating a request: For 24 hours, requests with the same Idempotency-Key get the same task,
    even if they arrive simultaneously or the task has ended. If its result has expired, its state
    is `expired`. A full queue, or a deploy that changes the task's parameters, does not affect the
    repeat of a request that was accepted. Each caller has its own keys, and using one for another
    task or body returns 409 with the code id-conflict.

    Streams: The data of an `error` event describes the error. Close the connection if its code is
    output-lost. An EventSource stops at any status other than 200, so while Redis is unreachable, a
    request with `Accept: text/event-stream` gets an `error` event instead of 503. A server that is
    told to stop ends its open streams after five seconds.

    With ?job=true, a stream also has the events `start`, `message` and `approval`, and each event
    names its `agent`. The token must allow the job's first task, and gets only the events of the
    tasks that it allows. A token with tasks= gets no messages. The body of a `reply-error` is
    hidden.

    Signals: POST /signals/NAME keeps the signal as `client.tasks.signal` does. A token with a
    tenant or a list of tasks can only signal one of its tasks, and gets 409 unless the handler is
    waiting at that moment. Both requests are safe to repeat with the same Idempotency-Key and body,
    and a different body counts as a new signal. `woken` counts the tasks that this request woke, so
    it is usually 0 for a repeat.

    A `signal` in the body of POST /tasks/NAME goes to the task that holds the unique key within the
    token's tenant, or else to a new one, and is kept until that task reads it. Here an
    Idempotency-Key belongs to the unique key, and reusing it with a different name or value returns
    409.

    Approvals: The token's name is recorded as the approver.

    Errors have these statuses. If a 404 is for a task whose result has expired, `detail` says how
    the task ended.

    \b
    400, 422  The request, an argument or an option is not valid
    401, 403  The token is missing, or does not allow this
    404       There is no such task, or the token may not see it
    409       The request conflicts with an earlier one, or with the task's state
    413       The request is too large
    421       The host name is not in --allow-host or `allowed_hosts`
    429       The queue is full, or the token has too many open requests
    503       Redis is unreachable, full or read-only
    """  # noqa: D301 - click's markers
    # This import fails early if the `web` extra is not installed.
    from coordq.interfaces.http import create_app
    from coordq.interfaces.http.problems import problem_response

    async def main(serve: Any, url: str) -> None:
        async with await connect_for_server(cli) as client:
            app = create_app(client, access=None)
            await serve(app, url, f"HTTP API at {url}", make_error=problem_response)

    run_server(cli, "api", main, **http)

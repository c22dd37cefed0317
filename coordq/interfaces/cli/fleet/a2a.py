"""Implements the `coordq a2a` command."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import connect_for_server, http_options, run_server

_EXAMPLES: Final = """\b
Examples:
  coordq a2a
  coordq a2a --agent writer --host 0.0.0.0 --token-file tokens.txt
"""


@click.command("a2a", cls=CLICommand, epilog=_EXAMPLES)
@option("--agent NAME", "Serve only this agent.", multiple=True)
@option("--queue NAME", "The queue for tasks that do not declare a queue.", default="default")
@http_options(8074)
def a2a_command(cli: GlobalOptions, *, agent: tuple[str, ...], queue: str, **http: Any) -> None:
    """Serve the registered agents with the A2A protocol.

    Each agent is at /agents/NAME/, and its tasks are its skills. Workers run them. The server is
    stateless, so you can run several. Requires `pip install 'coordq[a2a]'`.

    \f
    ### Cards and skills

    The server speaks A2A 1.0 and 0.3 over JSON-RPC. It does not offer gRPC, REST, files or push
    notifications. Its root URL lists all agents. The JavaScript SDK needs the trailing slash of an
    agent's URL.

    A card has the agent's `interests` as its description, and its capabilities as the tags of its
    skills. It describes each skill with the task's docstring and the JSON Schemas of its arguments
    and result. The persona is not published.

    Without a `skill`, a message goes to the agent's only task, or to the one with the agent's name.
    A message with wrong arguments is rejected, and the task runs with the options in its decorator.
    If a task has no parameter `text`, text that is sent together with a data part is ignored, and
    the task's metadata says `"ignored": "text"`. A message to an agent outside workers can be
    claimed only by that agent.

    Listeners cannot be called over A2A. Neither can a task whose `on_duplicate` is `replace`,
    `debounce` or `keep-last`, or, in a namespace with several shards, a task with a unique or
    ordered key. Offer another task that spawns it instead.

    ### States and results

    A task is `submitted` until it starts. It is `working` while it runs, or waits for a retry, a
    time, other tasks or a signal, and `input-required` while it waits for the caller's input or for
    an approval. It ends as `completed`, as `canceled`, or as `failed` if it is a dead letter.
    `CancelTask` waits up to four seconds for a running task to stop. If that takes longer, its
    answer still says `working`.

    The artifact `result` has a text part for a string, and a data part for other JSON. A2A has only
    one type for numbers, so an argument of `3.0` arrives as the integer 3, and you have to send
    integers of 2^53 or more as strings.

    ### Streams and history

    Every stream starts at the first chunk, and sends a ping every two seconds. When a retry
    withdraws chunks, an update without `append` replaces the artifact `output`. If the output is no
    longer kept, its last update has an `error` in its metadata.

    If a server dies during a stream, the task continues. The caller can continue on any other
    server with `SubscribeToTask`, or send the same message again, so no sticky sessions are needed.
    For a task that has already ended, it uses `GetTask`.

    A task's `history` has the first message, and then each question with its answer. A question
    that is still open is in the task's status. The history is read from the task's journal, which a
    client that polls a long run can avoid with a `historyLength` of 0. When a task drops its
    journal, as with `ctx.continue_as_new`, its `history` starts over, and its metadata says
    `"history": "restarted"`.

    ### Tokens and proxies

    If you set no token, the server prints a random one, and listens only on loopback. Without a
    token, the URL of a card answers with a card that only says how to log in, and is the same for
    any name. With a token, that URL and `GetExtendedAgentCard` return the whole card. Behind a TLS
    proxy, set `FORWARDED_ALLOW_IPS` to the proxy's address, so that cards have `https` URLs.
    """  # noqa: D301 - click's markers
    # This import fails early if the `a2a` extra is not installed.
    from coordq.interfaces.a2a import create_app
    from coordq.interfaces.a2a.app import PUBLIC_PATHS

    async def main(serve: Any, url: str) -> None:
        async with await connect_for_server(cli) as client:
            app = create_app(client, access=None, agents=agent or None, queue=queue)
            await serve(app, url, f"A2A agents at {url}/agents/NAME/", public_paths=PUBLIC_PATHS)

    run_server(cli, "a2a", main, **http)

"""`coordq flow`: run, show and change flows."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.ids import as_id, is_id
from coordq.base.wording import pluralize
from coordq.errors import InvalidArguments
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_wait, why_flow_waits
from coordq.interfaces.cli.param_types import DURATION, ID, PAIR
from coordq.interfaces.cli.shared_options import confirm, limit_option, yes_option
from coordq.interfaces.cli.task_names import note_unknown_names
from coordq.interfaces.cli.views.flows import (
    FLOW_COLUMNS,
    NODE_COLUMNS,
    flow_fields,
    nodes_needing_attention,
    outcome_counts,
    print_tree,
)
from coordq.interfaces.cli.views.table import (
    print_block,
    print_fields,
    print_json,
    print_table,
    print_text,
)
from coordq.interfaces.text_format import value_text
from coordq.work.tasks.options.builtin_names import EXPAND

if TYPE_CHECKING:
    from coordq.work.flows.flow import Flow
    from coordq.work.flows.status.view import FlowView

_EXAMPLES: Final = """\b
Examples:
  coordq flow check audit.yaml
  coordq flow run audit.yaml --set repository=https://example.org/r --wait
  coordq flow graph audit.yaml --format mermaid
"""
STATES: Final = ("building", "running", "retrying", "succeeded", "failed", "cancelled")
"""The states of `coordq/work/flows/api.py`, which `--help` would otherwise have to import."""
_id_argument = click.argument("flow_id", type=ID, metavar="ID")
_file_argument = click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
_set_option = option("--set", "Value of a ${name} in the file.", multiple=True, type=PAIR)
_wait_options = option_group(
    option("--wait", "Wait for the flow to finish and print the results.", is_flag=True),
    option("--wait-timeout", "Give up waiting after this time.", type=DURATION),
)


flow_command = CLIGroup("flow", help="Run tasks that depend on each other.", epilog=_EXAMPLES)


def _read(file: Path, variables: tuple[tuple[str, str], ...]) -> Flow:
    """Read a flow file. Raises InvalidFlow."""
    from coordq.work.flows.file.parser import read_file

    return read_file(file, dict(variables))


@flow_command.command("run")
@_file_argument
@_set_option
@_wait_options
@option(
    "--on-full",
    "What to do when a queue of its tasks is full.",
    choices=("wait", "reject", "force"),
    default="wait",
)
@option("--force", "Start the flow even if the fleet is read-only.", is_flag=True)
def flow_run(
    cli: GlobalOptions,
    *,
    file: Path,
    set: tuple[tuple[str, str], ...],
    wait: bool,
    wait_timeout: float | None,
    **options: Any,
) -> None:
    """Run the flow in a JSON or YAML file, and print its id or its results.

    A flow file looks like this:

    \b
    name: publish
    parameters: {language: en}
    options: {max_attempts: 3}
    tasks:
      review:
        args: {draft: "${draft}", language: "${language}"}
        fallback: [{task: review_by_hand, inputs: {why: $error}}]
      check: {approval: "Publish?", after: review, when: score > 0.8, timeout: 2d}
      cool_off: {timer: 1h, after: check}
      publish: {args: {draft: "${draft}"}, after: cool_off}
    on_failure: {task: notify, args: {team: editors}}

    At the top level, `options` sets defaults for all nodes, `returns` names the node whose result
    the flow returns, and `on_success` and `on_failure` name callbacks. Nodes can be in any order,
    and an unknown key is an error. A node has these keys:

    \b
    task        The name of the task, if it differs from the node's key
    args        Fixed arguments
    inputs      Arguments from other nodes, which thereby become parents
    after       Nodes to wait for, without using their results
    map         One task for each item of a list: {over: NODE, into: PARAMETER}
    when        A condition on the parent's result
    fallback    Tasks to try if this one fails
    approval    A question for a person, instead of a task
    signal      A signal to wait for, instead of a task
    timer       A time to wait, instead of a task
    synthesize  Nodes whose answers are compared, such as [ada, bob]

    A node also takes task options such as `timeout: 5m`, and `on`, `if_failed`, `need` and `first`
    work as in `Flow.task`. Tasks get the options of their decorators from the catalog, against
    which this command also checks their arguments.

    An input has one of these forms. Between braces, YAML requires quotes around an input with ? or
    !.

    \b
    order            The result of the node `order`
    order.items.0    A part of that result
    [north, south]   A list of several results
    order?           The result, or null if there is none
    order!           The error with which the node has failed
    order=           {"ok": result} or {"error": details}, however it has ended
    fast | thorough  The first of these results that exists

    `parameters` gives the defaults of the values that --set fills in. A parameter is text, so it
    cannot fill an option that takes a number. Write $$ for a literal dollar sign. A file cannot
    include another file; use `Flow.include` in Python for that.
    """  # noqa: D301 - click's markers
    flow = _read(file, set)
    _check_tasks(cli, flow)
    handle = cli.client.flows.run(flow, **options)
    if wait or wait_timeout is not None:
        _print_results(cli, handle.id, wait_timeout)
    else:
        cli.print({"id": handle.id}, handle.id)


def _check_tasks(cli: GlobalOptions, flow: Flow) -> None:
    """Compares the tasks of a flow with the catalog. Raises InvalidArguments."""
    from coordq.work.tasks.options.spec import read_spec
    from coordq.work.tasks.result_refs import split_inputs

    names = set()
    for node in flow.compile().nodes:
        spec = node.template.spec
        args, inputs = split_inputs(node.args)
        deferred = list(inputs)
        # A map node runs the internal EXPAND task, whose arguments describe the task to run for
        # each element. See work/flows/dynamic_map.py.
        if spec.name == EXPAND:
            spec = read_spec(args["spec"].encode())
            deferred = [*args["inputs"], args["into"] or "*"]
            args = args["args"]
        try:
            cli.client.catalog.check_arguments(
                spec.name, args, deferred=deferred, headers=spec.headers
            )
        except InvalidArguments as error:
            message = f"flow {flow.name!r}, node {node.key!r}: {error.message}"
            raise InvalidArguments(message, **error.facts) from None
        names.add(spec.name)
    note_unknown_names(cli, names)


@flow_command.command("check")
@_file_argument
@_set_option
def flow_check(cli: GlobalOptions, *, file: Path, set: tuple[tuple[str, str], ...]) -> None:
    """Check the flow in a file, without connecting to Redis."""
    compiled = _read(file, set).compile()
    edges = sum(len(node.parents) for node in compiled.nodes)
    nodes = [node.key for node in compiled.nodes]
    text = f"flow {compiled.name}: {pluralize(len(nodes), 'node')}, {pluralize(edges, 'edge')}"
    cli.print({"name": compiled.name, "nodes": nodes, "edges": edges}, text)


@flow_command.command("list")
@option("--state -s", choices=STATES, default=None)
@option("--name -n NAME", "Only flows with this name.", default="")
@limit_option(None)
def flow_list(cli: GlobalOptions, *, state: str | None, name: str, limit: int) -> None:
    """List flows, the newest first."""
    flows = cli.client.flows.list(state=state or "", name=name, limit=limit)
    cli.print_table(flows, FLOW_COLUMNS, empty="There are no flows.")


@flow_command.command("show")
@_id_argument
@option("--nodes", "List all nodes with their ids instead of the tree.", is_flag=True)
def flow_show(cli: GlobalOptions, *, flow_id: str, nodes: bool) -> None:
    """Show a flow, its nodes, its failures, and the approvals that it waits for."""
    flow = cli.client.flows.get(flow_id)
    if cli.json:
        print_json(flow)
        return
    print_fields(flow_fields(flow))
    if flow.returns and flow.state == "succeeded":
        print_block("result", value_text(flow.result))
    print_text("")
    if nodes:
        print_table(NODE_COLUMNS, flow.nodes)
        return
    print_tree(flow)
    if attention := nodes_needing_attention(flow):
        print_text("")
        print_table(NODE_COLUMNS, attention)


@flow_command.command("graph")
@click.argument("flow", metavar="ID|FILE")
@_set_option
@option("--format -f", choices=("text", "mermaid"), default="text")
def flow_graph(
    cli: GlobalOptions, *, flow: str, set: tuple[tuple[str, str], ...], format: str
) -> None:
    """Draw a flow, given by its id or by its file."""
    if is_id(as_id(flow)):
        drawing = cli.client.flows.graph(flow, format=format)
    else:
        from coordq.work.flows.api import render
        from coordq.work.flows.render.graph import graph_of_compiled

        drawing = render(graph_of_compiled(_read(Path(flow), set).compile()), format)
    cli.print({"format": format, "graph": drawing}, *drawing.rstrip("\n").split("\n"))


@flow_command.command("cancel")
@_id_argument
@option("--reason TEXT", default="cancelled by request")
@option("--force", "Cancel immediately, skipping clean-up steps.", is_flag=True)
def flow_cancel(cli: GlobalOptions, *, flow_id: str, reason: str, force: bool) -> None:
    """Cancel all nodes of a flow that have not ended."""
    _print_state(cli, cli.client.flows.cancel(flow_id, reason=reason, force=force))


@flow_command.command("retry")
@_id_argument
@_wait_options
def flow_retry(cli: GlobalOptions, *, flow_id: str, wait: bool, wait_timeout: float | None) -> None:
    """Rerun the nodes of a flow that did not succeed.

    This also continues a flow that was cancelled. To repeat only one of several failed nodes, run
    `coordq retry` with the ID of its task.
    """
    flow = cli.client.flows.retry(flow_id)
    if wait or wait_timeout is not None:
        _print_results(cli, flow_id, wait_timeout)
    else:
        _print_state(cli, flow)


@flow_command.command("delete")
@_id_argument
@yes_option
def flow_delete(cli: GlobalOptions, *, flow_id: str, yes: bool) -> None:
    """Delete a flow that has ended, with its tasks and their results."""
    confirm(f"Delete flow {flow_id} and its tasks?", yes=yes)
    cli.client.flows.delete(flow_id)
    cli.print({"id": flow_id, "deleted": True}, f"flow {flow_id} is deleted")


def _print_results(cli: GlobalOptions, flow_id: str, timeout: float | None) -> None:
    with explaining_wait(cli, why_flow_waits, flow_id, timeout):
        results = cli.client.flows.result(flow_id, timeout=timeout)
    cli.print({"id": flow_id, "results": results}, *value_text(results).split("\n"))


def _print_state(cli: GlobalOptions, flow: FlowView) -> None:
    cli.print(flow, f"flow {flow.id} is {flow.state}; {outcome_counts(flow)}")

"""`coordq agent`: the registry of agents."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.base.json_fields import read_json
from coordq.base.names import check_name
from coordq.errors import InvalidInput, NotFound
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import confirm, given_options, user_name, yes_option
from coordq.interfaces.cli.views.agents import AGENT_COLUMNS, STATS_COLUMNS, agent_fields
from coordq.interfaces.cli.views.table import print_json, print_text

_EXAMPLES: Final = """\b
Examples:
  coordq agent list --role reader --capability http --max-load 0.5
  coordq agent route "I was charged twice"
  coordq agent register ann --role reviewer --capability python --ttl 5m
  coordq agent update crawler --weight 2 --stand-ins crawler-b
"""


_ROUTE_EXAMPLES: Final = """\b
Examples:
  coordq agent route "I was charged twice"              # the agent with matching interests
  coordq agent route "I was charged twice" --explain --top 3
  coordq agent route "bake bread" --embedder semantic
"""


@click.group("agent", cls=CLIGroup, epilog=_EXAMPLES)
def agent_command(_cli: GlobalOptions) -> None:
    """Find, register and describe agents.

    The agents of running workers are registered automatically.
    """


@agent_command.command("show")
@click.argument("name")
def agent_show(cli: GlobalOptions, *, name: str) -> None:
    """Show everything about an agent."""
    cli.print_fields(cli.client.agents.get(name), agent_fields)


@agent_command.command("list")
@click.argument("words", nargs=-1)
@option("--role", "Only agents with this role.", default="")
@option("--capability CAPABILITY", "Only agents with this capability.", multiple=True)
@option("--zone", "Only agents in this zone.", default="")
@option("--task NAME", "Only agents that run this task.", default="")
@option("--max-load SHARE", "Only agents with at most this load, 0 to 1.", type=float)
@option(
    "--state",
    "hosted: runs in a worker. external: registered manually. online: hosted or external.",
    choices=("online", "hosted", "external", "offline", "all"),
    default="all",
)
@option("--limit N", "Maximum number of results.", type=int)
def agent_list(cli: GlobalOptions, *, words: tuple[str, ...], **filters: Any) -> None:
    """List registered agents, optionally filtered.

    Agents are sorted by name. With WORDS, they are sorted by how many of the words their
    descriptions contain, and then by lowest load.
    """
    agents = cli.client.agents.find(
        text=" ".join(words), capabilities=filters.pop("capability"), **filters
    )
    if not words:
        agents.sort(key=lambda agent: agent.name)
    cli.print_table(agents, AGENT_COLUMNS, empty="There are no such agents.")


@agent_command.command("route", epilog=_ROUTE_EXAMPLES)
@click.argument("text")
@option("--top N", "Print N matches at most.", type=int, default=1)
@option("--explain", "Print the reasons and the next best matches, too.", is_flag=True)
@option("--embedder NAME", "semantic (the default), a model's name, or lexical.")
@option("--threshold SCORE", "Minimum similarity.", type=float)
@option("--fallback NAME", "The route if no other matches.")
def agent_route(cli: GlobalOptions, *, text: str, top: int, explain: bool, **router: Any) -> None:
    """Print the agent whose interests best match TEXT.

    The exit code is 3 if nothing matches.
    """
    from coordq.fleet.routing.model import check_text

    check_text(text)
    cli.client.routing.configure(**router)
    decision = cli.client.routing.route(text, top=top)
    if cli.json:
        print_json(decision)
    elif explain:
        print_text(*decision.explain())
    elif decision.route is None:
        print_text("Nothing matches; --explain shows the nearest routes.", err=True)
    else:
        print_text(*decision.routes)
    if decision.route is None:
        raise click.exceptions.Exit(NotFound.exit_code)


_description_options = option_group(
    option("--interests TEXT", "The agent's topics of interest, for routing."),
    option("--zone", "Host, rack or site where the agent runs."),
    option("--max-concurrency N", "Number of tasks that the agent can run at once.", type=int),
    option("--weight X", "The agent's relative share of the work. Default: 1.", type=float),
    option("--stand-ins AGENT", "An agent that can take over this agent's work.", multiple=True),
    option(
        "--expected-version N",
        "Fail unless the agent has version N, as shown by --json. 0 requires a new agent.",
        type=int,
    ),
)


@agent_command.command("register")
@click.argument("name")
@option("--role", "The agent's role.")
@option("--capability CAPABILITY", "A capability of the agent.", multiple=True)
@option("--task NAME", "A task that the agent can run.", multiple=True)
@option("--persona TEXT|JSON", "The agent's persona: text, or an object like {domain: ...}.")
@_description_options
@option("--ttl", "Time online without a renewal. Default: 30s.", type=DURATION)
def agent_register(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Register or renew an agent that does not run in a worker.

    The agent gets a mailbox. Read it with `coordq bus tail @NAME --group @NAME`.
    """
    profile = given_options(options, capability="capabilities", task="tasks")
    if str(profile.get("persona", "")).startswith("{"):
        try:
            profile["persona"] = read_json(profile["persona"])
        except ValueError as error:
            raise click.UsageError(
                f"--persona starts with a brace, but is not valid JSON: {error}."
            ) from error
    cli.may_be_first_use = True
    agent = cli.client.agents.register(name, **profile)
    with cli.client.bus.subscribe(f"@{name}"):  # Subscribing creates the agent's mailbox.
        pass
    cli.print(agent, f"agent {agent.name} is registered")


@agent_command.command("update")
@click.argument("name")
@_description_options
@option(
    "--reset",
    "Remove the override for this field.",
    multiple=True,
    choices=("interests", "zone", "max-concurrency", "weight", "stand-ins"),
)
@consensus_option
def agent_update(
    cli: GlobalOptions,
    *,
    name: str,
    reset: tuple[str, ...],
    expected_version: int | None,
    **options: Any,
) -> None:
    """Override an agent's description. The changes survive restarts."""
    changes = given_options(options) | {field.replace("-", "_"): None for field in reset}
    if not changes:
        raise click.UsageError("There is nothing to change: give an option such as --weight 2.")
    agent = cli.client.agents.update(
        name, expected_version=expected_version, by=_operator(), **changes
    )
    cli.print(agent, f"agent {agent.name} is updated")


@agent_command.command("unregister")
@click.argument("name")
@option("--forget", "Also delete the agent's description.", is_flag=True)
@yes_option
@consensus_option
def agent_unregister(cli: GlobalOptions, *, name: str, forget: bool, yes: bool) -> None:
    """Mark an external agent (one that does not run in a worker) as offline."""
    if forget:
        confirm(f"Delete the description of agent {name!r}?", yes=yes)
    changed = cli.client.agents.unregister(name, forget=forget)
    text = f"agent {name} is {'forgotten' if forget else 'offline'}"
    cli.print({"agent": name, "forgotten": forget, "changed": changed}, text)


@agent_command.command("stats")
def agent_stats(cli: GlobalOptions) -> None:
    """Show how many tasks each agent has run, and how long they took.

    The numbers survive worker restarts, and include `coordq task finish`. A failed attempt that is
    retried counts as failed. The rate of the last minute needs a supervisor.
    """
    cli.print_table(cli.client.agents.stats(), STATS_COLUMNS, empty="There are no workers.")


def _operator() -> str:
    """Returns the user's login name, or "operator" if the login is not a valid coordq name."""
    try:
        return check_name("operator", user_name())
    except InvalidInput:
        return "operator"

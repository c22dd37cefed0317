"""Tests of help, option names, environment variables, completion and the version."""

from __future__ import annotations

import json
import re
import subprocess
import sys

import click
import pytest

import coordq
from coordq.interfaces.cli.click_base import CLICommand, LazyGroup, all_commands, option_sections
from coordq.interfaces.cli.fleet.status import fleet_command
from coordq.interfaces.cli.root import cli
from tests.fixtures.commands import Shell

COMMAND_FLAGS = {
    "enqueue": "--queue --priority --delay --at --unique --unique-for --on-duplicate "
    "--max-attempts --backoff --timeout --expires --total-timeout --result-ttl --role --capability "
    "--on-full --on-full-timeout --id --header --args --wait --wait-timeout --file --skip-invalid",
    "worker": "--processes --concurrency --threads --queues --name --zone --label "
    "--heartbeat-interval --lease "
    "--burst --reload --max-tasks-per-child --max-rss --drain-timeout --health-port --health-host "
    "--stall-after --stall-policy --log-format --log-level",
    "list": "--state --queue --name --older-than --limit",
    "show": "",
    "result": "--timeout",
    "why": "",
    "task logs": "--follow",
    "cancel": "--reason --yes",
    "retry": "",
    "resume": "--name --dry-run --yes",
    "dead-letter list": "--queue --name --older-than --limit",
    "dead-letter requeue": "--queue --name --all",
    "dead-letter purge": "--queue --name --older-than --all --yes",
    "schedule add": "--every --cron --tz --overlap --missed --start --end --jitter --paused "
    "--replace --args --queue --priority --max-attempts --backoff --timeout --expires "
    "--total-timeout --result-ttl --role --capability --on-full --header",
    "schedule list": "",
    "schedule show": "",
    "schedule pause": "",
    "schedule resume": "",
    "schedule trigger": "",
    "schedule delete": "",
    "queue list": "",
    "queue show": "",
    "queue pause": "",
    "queue resume": "",
    "queue set": "--max-backlog --resume-at --max-bytes --strict-priority --aged",
    "queue blob-retention": "",
    "queue purge": "--yes",
    "queue tenant list": "",
    "queue tenant weight": "",
    "top": "--interval --once",
    "task events": "--follow --lines --since --kind --queue --name --id",
    "fleet workers list": "",
    "fleet workers drain": "",
    "fleet workers stop": "--yes",
    "fleet workers dump-stacks": "",
    "supervisor": "--name --zone --leader-lease --on-minority --audit-every --dead-retention "
    "--event-retention --health-port --health-host --log-format --log-level",
    "fleet up": "--name --check --log-format --log-level",
    "fleet scale": "--name --timeout",
    "fleet restart": "--rolling --name --timeout",
    "fleet drain": "--name --timeout",
    "fleet down": "--name --timeout",
    "doctor": "--strict",
    "fleet init": "",
    "dev": "--processes --queues",
    "demo": "--path --processes --kill --no-kill --limit",
}
COMMON = {"--url", "--namespace", "--json", "--redis-timeout"}


def flags(command: click.Command) -> set[str]:
    """The long options of a command."""
    options = [param for param in command.params if isinstance(param, click.Option)]
    return {flag for one in options for flag in one.opts + one.secondary_opts if flag[:2] == "--"}


@pytest.mark.integration
@pytest.mark.parametrize("name", COMMAND_FLAGS)
def test_every_documented_command_has_its_flags(shell: Shell, name: str) -> None:
    """Scripts depend on these names, so none may be removed or misspelt."""
    command = dict(all_commands(cli))[name]

    assert set(COMMAND_FLAGS[name].split()) | COMMON <= flags(command)
    assert shell(*name.split(), "-h").exit_code == 0


def test_the_help_of_a_long_command_begins_with_examples_and_everyday_options(shell: Shell) -> None:
    """A new user reads only the first screen, but every option must be there, and only once."""
    text = shell("enqueue", "--help").stdout
    headings = re.findall(r"(?m)^(\w[\w ]*):$", text)
    shown = re.findall(r"(?m)^  (?:-\w, )?(--[\w-]+)", text.partition("Each option has")[0])

    assert text.splitlines()[4].strip() == "Examples:"
    assert headings[0] == "Everyday options"
    assert headings[-2:] == ["Other options", "Global options"]
    assert text.index("-q, --queue") < text.index(headings[1])
    assert sorted(shown) == sorted({*flags(dict(all_commands(cli))["enqueue"]), "--help"})


def test_no_section_has_more_than_twelve_options() -> None:
    """A command that has grown beyond that needs sections."""
    for path, command in all_commands(cli):
        sections = option_sections(command, click.Context(command, **command.context_settings))

        assert max(map(len, sections.values())) <= 12, path


def test_sections_name_options_that_exist() -> None:
    """The help skips unknown names, so a renamed option would leave its section unnoticed."""
    commands = [one for _, one in all_commands(cli) if isinstance(one, CLICommand) and one.sections]
    named = {name for one in commands for name in " ".join(one.sections.values()).split()}

    assert named <= {flag for one in commands for flag in flags(one)}


@pytest.mark.parametrize("group", [cli, fleet_command])
def test_the_list_of_commands_has_the_first_sentence_of_their_help(group: LazyGroup) -> None:
    """The list repeats them, so that --help does not import all commands."""
    for name, spec in group.specs.items():
        command = group.get_command(click.Context(group), name)

        assert command is not None
        summary = " ".join((command.help or "").split("\n\n")[0].split())
        assert spec.help in {summary, ""}


def test_the_main_help_fits_on_a_screen_and_names_every_command() -> None:
    """Otherwise the everyday commands scroll off a small terminal."""
    columns = 78  # what click uses of a terminal with 80
    text = click.Context(cli, info_name="coordq", terminal_width=columns).get_help()

    assert len(text.splitlines()) <= 55
    assert set(cli.specs) <= set(re.findall(r"[\w-]+", text))
    assert text.index("Everyday commands:") < text.index("Options:")


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("logs", "task logs"),
        ("limit", "queue limit"),
        ("beat", "schedule"),
        ("dlq", "dead-letter"),
        ("dead-letters", "dead-letter"),
        ("task list", "coordq list"),
        ("flow approve", "coordq approve"),
        ("bus send", "bus publish"),
        ("schedule rm", "delete"),
        ("status", "fleet status"),
    ],
)
def test_a_command_in_another_place_is_suggested(shell: Shell, words: str, meant: str) -> None:
    """Users of kubectl and Celery try the names that they know."""
    assert f"did you mean {meant!r}?" in shell(*words.split()).stderr


def test_every_flag_is_set_by_a_variable_of_its_name(shell: Shell) -> None:
    """In a container nobody edits the command line."""
    shell("enqueue", "echo", COORDQ_ENQUEUE_QUEUE="mail", COORDQ_ENQUEUE_PRIORITY="high")
    shell("enqueue", "echo", COORDQ_ENQUEUE_ARGS='{"text": "hi"}')
    tasks = json.loads(shell("list", COORDQ_JSON="1", COORDQ_LIST_QUEUE="mail").stdout)

    assert [(task["queue"], task["priority"]) for task in tasks] == [("mail", "high")]


def test_a_variable_is_named_after_its_flag() -> None:
    """--help promises this for all options: COORDQ_WORKER_HEARTBEAT_INTERVAL, not ..._S."""
    for path, command in all_commands(cli):
        for option in (param for param in command.params if isinstance(param, click.Option)):
            if option.allow_from_autoenv and option.name != "version":
                longest = max(option.opts, key=len)
                assert option.name == longest[2:].replace("-", "_"), path


@pytest.mark.parametrize("words", [[], ["-h"], ["--help"]])
def test_help_needs_no_redis(words: list[str]) -> None:
    """A new user may have no server yet."""
    result = Shell("redis://127.0.0.1:1", "x")(*words)

    assert "enqueue" in result.output
    assert "Exit codes" in result.output


@pytest.mark.integration
def test_help_loads_nothing_heavy() -> None:
    """--help has a budget of 300 ms, which importing rich, pydantic and redis would use up."""
    code = (
        "import sys\nfrom coordq.interfaces.cli.root import cli\n"
        "cli.main(['--help'], standalone_mode=False)\n"
        "heavy = {'rich', 'pydantic', 'redis', 'asyncio', 'coordq.client'} & set(sys.modules)\n"
        "sys.exit(str(heavy) if heavy else 0)"
    )

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr


def test_an_unknown_command_gets_a_suggestion(shell: Shell) -> None:
    """It is usually a typo."""
    result = shell("enqeue", "echo")

    assert result.exit_code == 2
    assert "did you mean 'enqueue'?" in result.stderr


def test_an_unknown_subcommand_gets_a_suggestion(shell: Shell) -> None:
    """Groups handle typos as the root command does."""
    assert "did you mean 'purge'?" in shell("queue", "prge", "mail").stderr


@pytest.mark.parametrize("name", ["bash", "zsh", "fish"])
def test_a_completion_script_is_printed(shell: Shell, name: str) -> None:
    """The documentation tells people to load it in their shell."""
    assert "_COORDQ_COMPLETE" in shell(_COORDQ_COMPLETE=f"{name}_source").stdout


@pytest.mark.integration
def test_completion_completes() -> None:
    """Completion requests must pass through coordq's own main()."""
    environment = {
        "_COORDQ_COMPLETE": "bash_complete",
        "COMP_WORDS": "coordq enq",
        "COMP_CWORD": "1",
    }
    done = subprocess.run(
        [sys.executable, "-m", "coordq"],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )

    assert done.stdout.strip() == "plain,enqueue"


def test_version_option(shell: Shell) -> None:
    """Bug reports start with it."""
    assert coordq.__version__ in shell("--version").stdout

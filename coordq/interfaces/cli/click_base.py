"""The basis of all commands: help, suggestions, environment variables and lazy imports."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple

import click

from coordq.base.wording import did_you_mean
from coordq.interfaces.cli.global_options import OPTIONS, GlobalOptions

SETTINGS: Final = {"help_option_names": ["-h", "--help"], "max_content_width": 100}
_CELERY_EQUIVALENTS: Final = {
    "beat": "schedule",
    "flower": "top",
    "inspect": "fleet workers list",
    "purge": "queue purge",
    "registered": "catalog list",
    "revoke": "cancel",
}
_SUGGESTIONS: Final = {
    ("bus", "send"): "bus publish",
    ("bus", "subscribe"): "bus tail",
    ("coordq", "dead"): "dead-letter",
    ("coordq", "dlq"): "dead-letter",
    ("coordq", "failed"): "dead-letter",
    ("coordq", "version"): "--version",
    ("dead-letter", "retry"): "dead-letter requeue",
    ("dead-letter", "show"): "coordq show",
    **{
        ("task", name): f"coordq {name}"
        for name in ("enqueue", "list", "show", "result", "why", "cancel", "retry")
    },
    **{("flow", name): f"coordq {name}" for name in ("approve", "reject", "signal", "why")},
}
"""Maps (command group, wrong name that users often try) to the command to suggest."""
_SYNONYMS: Final = {"dead": "dead-letter", "rm": "delete", "status": "show"}
"""Maps a guessed command name to the real name, in any group that has the real command."""
GLOBAL_SECTION: Final = "Global options"


def option_group[Function: Callable[..., Any]](
    *options: Callable[[Any], Any],
) -> Callable[[Function], Function]:
    """Combines options and arguments into one decorator. The help lists them in this order."""

    def decorate(function: Function) -> Function:
        for decorator in reversed(options):
            function = decorator(function)
        return function

    return decorate


def option[Function: Callable[..., Any]](
    spec: str, text: str = "", *, choices: Sequence[str] = (), **attributes: Any
) -> Callable[[Function], Function]:
    """Returns the decorator of an option: `option("--queue -q NAME", "Only this queue.")`.

    Args:
        spec: The names of the option, and then a placeholder for its value.
        text: The help text.
        choices: The allowed values.
        **attributes: Passed on to `click.option`.
    """
    names = [word for word in spec.split() if word.startswith("-")]
    metavar = spec.split()[len(names) :]
    if choices:
        attributes["type"] = click.Choice(choices)
    if attributes.get("default") and "/" not in spec:
        attributes.setdefault("show_default", True)
    if attributes.get("multiple"):
        text = f"{text} Repeatable.".lstrip()
    return click.option(*names, metavar=metavar[0] if metavar else None, help=text, **attributes)


def _add_global_options(attributes: dict[str, Any]) -> dict[str, Any]:
    """Adds the global options to a command's attributes.

    The command's callback then receives a `GlobalOptions` object as its first argument.
    """
    if callback := attributes.get("callback"):
        pass_options = click.make_pass_decorator(GlobalOptions, ensure=True)
        attributes["callback"] = pass_options(callback)
    params = [*(attributes.get("params") or ()), *OPTIONS]
    return {"context_settings": SETTINGS, **attributes, "params": params}


class CLICommand(click.Command):
    """A command with the global options.

    Its help shows the options in sections, and says how to set them by environment variables.

    Args:
        sections: Headings of the help, each with the long names of its options, as in
            `{"Logging": "--log-format --log-level"}`. Several commands can share one table, since
            names that a command lacks are skipped. A test detects names that no command uses.
        unknown_option_hint: Advice to add to the error for an unknown option. `{name}` stands for
            the option without its dashes.
    """

    def __init__(
        self,
        *args: Any,
        sections: Mapping[str, str] | None = None,
        unknown_option_hint: str = "",
        **attributes: Any,
    ) -> None:
        super().__init__(*args, **_add_global_options(attributes))
        self.sections = sections or {}
        self._unknown_option_hint = unknown_option_hint

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parses the arguments, without suggesting hidden options for a misspelled option."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            hidden = [param for param in self.params if getattr(param, "hidden", False)]
            names = {name for param in hidden for name in param.opts}
            shown = [name for name in error.possibilities or () if name not in names]
            unknown = click.NoSuchOption(error.option_name, possibilities=shown)
            hint = self._unknown_option_hint.format(name=error.option_name.lstrip("-"))
            raise click.UsageError(f"{unknown.format_message()} {hint}".strip(), ctx) from None

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the summary, the examples of the epilog, and then the rest of the description.

        As in click, what follows a form feed is left out. Only the reference shows that part.
        """
        shown, _, for_reference = inspect.cleandoc(self.help or "").partition("\f")
        summary, _, details = shown.rstrip().partition("\n\n")
        pointer = "The manual's reference says more about this command." if for_reference else ""
        for text in filter(None, (summary, self.epilog, details, pointer)):
            _write_paragraph(formatter, text)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options by section."""
        for title, records in option_sections(self, ctx).items():
            with formatter.section(title):
                formatter.write_dl(records)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Writes a note about environment variables, with one option as an example."""
        options = (param for param in self.params if isinstance(param, click.Option))
        example = next(filter(_has_variable, options), None)
        if example is not None and ctx.auto_envvar_prefix:
            variable = f"{ctx.auto_envvar_prefix}_{(example.name or '').upper()}"
            text = f"Each option has an environment variable, such as {variable}"
            _write_paragraph(formatter, f"{text} for {example.opts[0]}.")


def _write_paragraph(formatter: click.HelpFormatter, text: str) -> None:
    formatter.write_paragraph()
    with formatter.indentation():
        formatter.write_text(text)


def option_sections(command: click.Command, ctx: click.Context) -> dict[str, list[tuple[str, str]]]:
    """Maps each heading in a command's help to the (names, help text) pairs of its options.

    Options that are not assigned to a section are listed after the named sections.
    """
    named = command.sections if isinstance(command, CLICommand) else {}
    records = {
        param.opts[0]: record
        for param in command.get_params(ctx)
        if isinstance(param, click.Option) and (record := param.get_help_record(ctx))
    }

    def take(names: Sequence[str]) -> list[tuple[str, str]]:
        return [records.pop(name) for name in names if name in records]

    shared = take([*(param.opts[0] for param in OPTIONS), *ctx.help_option_names])
    sections = {title: take(names.split()) for title, names in named.items()}
    sections["Other options" if named else "Options"] = list(records.values())
    sections[GLOBAL_SECTION] = shared
    return {title: listed for title, listed in sections.items() if listed}


def _has_variable(option: click.Option) -> bool:
    return option.allow_from_autoenv and option.envvar is None and option.name != "help"


class CLIGroup(click.Group):
    """A group with the global options, and suggestions for unknown commands."""

    command_class = CLICommand

    def __init__(self, *args: Any, **attributes: Any) -> None:
        super().__init__(*args, **_add_global_options(attributes))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Finds the command, or raises a UsageError that suggests the closest match."""
        name = args[0]
        names = self.list_commands(ctx)
        if not name.startswith("-") and name not in names and not ctx.resilient_parsing:
            meant = self._suggest_command(ctx, name)
            suggestion = f"; did you mean {meant!r}?" if meant else did_you_mean(name, names)
            raise click.UsageError(f"There is no command {name!r}{suggestion or '.'}", ctx)
        return super().resolve_command(ctx, args)

    def _suggest_command(self, ctx: click.Context, name: str) -> str | None:
        """Returns the command that the user probably meant: a synonym, or one in a subgroup."""
        if ctx.parent is None and name in _CELERY_EQUIVALENTS:
            return _CELERY_EQUIVALENTS[name]
        if ctx.parent is not None and _SYNONYMS.get(name) in self.list_commands(ctx):
            return _SYNONYMS[name]
        below = (path for path, _ in all_commands(self) if path.endswith(f" {name}"))
        return _SUGGESTIONS.get((self.name or "", name)) or next(below, None)


def all_commands(group: click.Group) -> Iterator[tuple[str, click.Command]]:
    """Imports and yields (path, command) for every command under a group, recursively."""
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        assert command is not None
        yield name, command
        if isinstance(command, click.Group):
            for path, subcommand in all_commands(command):
                yield f"{name} {path}", subcommand


class CommandSpec(NamedTuple):
    """Tells a `LazyGroup` where to import a command from, and how to list it in the help."""

    module: str
    """The module's path, relative to `coordq.interfaces.cli`.

    For a command named `check-replay`, the module must define `check_replay_command`.
    """
    help: str = ""
    """The first paragraph of the command's docstring. If empty, the help lists only the name."""


Sections = Mapping[str, Mapping[str, CommandSpec]]
"""Maps each heading in a group's help to the commands under that heading."""


class LazyGroup(CLIGroup):
    """A group that imports the module of a command when it is used."""

    def __init__(self, *args: Any, sections: Sections, **attributes: Any) -> None:
        super().__init__(*args, **attributes)
        self.sections = sections
        self.specs = {name: spec for specs in sections.values() for name, spec in specs.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns the command names, in the order in which the help lists them."""
        return list(self.specs)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Imports and returns the command, or returns None if the name is unknown."""
        if cmd_name not in self.specs:
            return None
        module = import_module(f"coordq.interfaces.cli.{self.specs[cmd_name].module}")
        command: click.Command = getattr(module, f"{cmd_name.replace('-', '_')}_command")
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands by section, without importing them."""
        only_named = []
        for title, specs in self.sections.items():
            if described := [(name, spec.help) for name, spec in specs.items() if spec.help]:
                with formatter.section(title):
                    formatter.write_dl(described)
            if names := [name for name, spec in specs.items() if not spec.help]:
                only_named.append((title, ", ".join(names)))
        if only_named:
            with formatter.section("More commands, each with its own --help"):
                formatter.write_dl(only_named)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands before the options, since people look for them first."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

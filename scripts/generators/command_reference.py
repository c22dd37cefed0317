"""Writes a page for each top-level command or group, with what `--help` says about it."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Final

import click

from coordq.interfaces.cli.click_base import GLOBAL_SECTION, all_commands, option_sections
from coordq.interfaces.cli.root import SECTIONS, cli
from generators.markdown import escaped, fenced, item, joined, listed, slug

SHARED_OPTIONS: Final = (
    "All commands also take the [global options](../command-line.md#global-options), and each "
    "option can be [set in the environment](../settings.md)."
)


def paragraphs(text: str | None) -> Iterator[str]:
    """Yields the paragraphs of a help text. Those that click does not wrap are examples."""
    for paragraph in inspect.cleandoc(text or "").strip("\n").split("\n\n"):
        if paragraph.lstrip().startswith("\b"):
            yield fenced(paragraph.lstrip().removeprefix("\b"))
        else:
            lines = "\n".join(line.strip() for line in paragraph.strip().splitlines())
            # The lines stay as they are, unless Markdown would take one for a list or a quote.
            yield escaped(re.sub(r"\n(?=[-+>#]|\d+\. )", " ", lines))


def summary(command: click.Command) -> str:
    """Returns the first paragraph of a command's help."""
    return next(paragraphs(command.help))


def option_list(command: click.Command, context: click.Context, section: str) -> str:
    """Returns the options under one heading of a command's help."""
    records = option_sections(command, context)[section]
    # click appends an option's default and range in square brackets.
    texts = {names: re.sub(r"(?:^|  )\[(.*)\]$", r" (\1)", text) for names, text in records}
    return listed(item(f"`{names}`", escaped(text.strip())) for names, text in texts.items())


def command_parts(path: str, command: click.Command) -> Iterator[str]:
    """Yields the section of a command, in the order of its help but without the global options.

    What follows a form feed in the docstring is not in the help, and comes last here.
    """
    context = click.Context(command, info_name=path, **command.context_settings)
    description, _, details = inspect.cleandoc(command.help or "").partition("\f")
    heading = "#" if path.count(" ") == 1 else "##"
    yield f"{heading} {path}"
    yield summary(command)
    yield fenced(" ".join([path, *command.collect_usage_pieces(context)]))
    yield from paragraphs(command.epilog)
    yield from list(paragraphs(description))[1:]
    for title in option_sections(command, context):
        if title != GLOBAL_SECTION:
            yield f"**{title}:**"
            yield option_list(command, context, title)
    for paragraph in paragraphs(details):
        yield re.sub(r"^#+(?= )", f"{heading}#", paragraph)


def page_text(name: str, command: click.Command) -> str:
    """Returns the page of a command, or of a group with all commands below it."""
    below = all_commands(command) if isinstance(command, click.Group) else ()
    commands = {f"coordq {name} {path}": one for path, one in below if not one.hidden}
    contents = (item(f"[`{path}`](#{slug(path)})", summary(one)) for path, one in commands.items())
    title, introduction, *rest = command_parts(f"coordq {name}", command)
    parts = [title, introduction, listed(contents), SHARED_OPTIONS, *rest]
    for path, subcommand in commands.items():
        parts.extend(command_parts(path, subcommand))
    return joined(parts) + "\n"


def pages() -> dict[str, str]:
    """Returns the text of each page, by the name of its file. README lists the others."""
    commands = {path: command for path, command in all_commands(cli) if " " not in path}
    index = ["# The commands", *paragraphs(cli.help)]
    for title, names in SECTIONS.items():
        items = (item(f"[`coordq {name}`]({name}.md)", summary(commands[name])) for name in names)
        index += [f"## {title}", listed(items)]
    index += [f"## {GLOBAL_SECTION}", option_list(cli, click.Context(cli), GLOBAL_SECTION)]
    texts = {name: page_text(name, command) for name, command in commands.items()}
    return {"README": joined(index) + "\n", **texts}

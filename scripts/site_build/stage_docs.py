"""Writes the pages of the documentation site to build/docs; `scripts/docs` runs it.

It copies docs/, and adds the references of the API and of the commands. A file of the checkout
that a page links to gets a page below source/, so the same link works in the site and in a
checkout. The link above an example becomes the title of its block.
"""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

import coordq
from coordq import testing
from coordq.base import features
from coordq.interfaces.cli.click_base import GLOBAL_SECTION, option_sections
from coordq.interfaces.cli.root import SECTIONS, cli
from generators.docs import EXAMPLE, code_block, language_of

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
IMAGES: Final = DOCS / "images"
STAGE: Final = ROOT / "build" / "docs"
LINK: Final = re.compile(r"(?<=\]\()(?!https?:)[^)#\s]+(?=[)#])")
NO_HEADING: Final = "    options:\n      show_root_heading: false\n"
NO_CONSTRUCTOR: Final = '    options:\n      merge_init_into_class: false\n      filters: ["!^_"]\n'
HIDDEN_MEMBERS: Final = {
    # Only the worker creates a context.
    "Context": NO_CONSTRUCTOR,
    # A test may read which wait has raised it. The other members are for the worker.
    "Suspended": NO_CONSTRUCTOR + "      members: [kind, key, name]\n",
}

PROVISIONAL_PAGES: Final = ("consensus", "gossip", "judges", "verdicts", "plans")
PROVISIONAL: Final = (
    "Consensus, gossip, verdicts and plans are "
    "[provisional](../../production/upgrading.md#provisional-features) until coordq 1.0."
)

NAME_PAGES: Final = {
    "client": ("Client", ("coordq.connection", "coordq._sync.client", "coordq.interfaces")),
    "agent": ("Agent", ("coordq.work.handlers.agent",)),
    "context": ("Context", ("coordq.work.handlers.context",)),
    "handlers": (
        "Handlers",
        (
            "coordq.work.handlers",
            "coordq.work.replay",
            "coordq.work.process",
            "coordq.work.tasks.control_exceptions",
        ),
    ),
    "flow": ("Flows and nodes", ("coordq.work.flows",)),
    "task-values": ("Values of tasks", ("coordq.work", "coordq.base")),
    "fleet-values": ("Values of messages and agents", ("coordq.fleet",)),
    "plan-values": ("Values of plans", ("coordq.coordination.plans",)),
    "coordination-values": ("Values of coordination", ("coordq.coordination",)),
}
"""The title of each page, and its modules. A public name is on the first page that fits."""


# -- pages that are written by hand --------------------------------------------------------------


def page_of(file: Path) -> Path:
    """Where the page for a file of the checkout is, relative to the site."""
    page = (
        file.relative_to(DOCS) if file.is_relative_to(DOCS) else "source" / file.relative_to(ROOT)
    )
    return page if page.suffix == ".md" else page.with_name(f"{page.name}.md")


def with_examples(page: Path) -> str:
    """The text of a page, in which each example has the text of its link as its title."""

    def include(example: re.Match[str]) -> str:
        file = page.parent / example["path"]
        title = "" if file.suffix == ".console" else example["title"]
        return code_block(file, example["names"], title)

    return EXAMPLE.sub(include, page.read_text())


def written_pages() -> dict[Path, str]:
    """The pages in docs/, and a page for each file that can be reached from them."""
    pages: dict[Path, str] = {}
    ahead = sorted(DOCS.rglob("*.md"))

    def relink(source: Path, link: str) -> str:
        target = (source.parent / link).resolve()
        if target.is_relative_to(IMAGES):
            return os.path.relpath(target.relative_to(DOCS), page_of(source).parent)
        ahead.append(target / "README.md" if target.is_dir() else target)
        return os.path.relpath(page_of(ahead[-1]), page_of(source).parent)

    while ahead:
        file = ahead.pop()
        if page_of(file) in pages:
            continue
        text = file.read_text()
        if file.suffix == ".md":
            text = LINK.sub(lambda link: relink(file, link[0]), with_examples(file))  # noqa: B023 - used at once
        else:
            head = f"---\nsearch:\n  exclude: true\n---\n# `{file.relative_to(ROOT)}`"
            text = f"{head}\n\n````{language_of(file)}\n{text}````\n"
        pages[page_of(file)] = text
    return pages


# -- the API -------------------------------------------------------------------------------------


def class_paths() -> dict[str, str]:
    """The dotted path of each class of coordq, by its name. No name occurs twice."""
    return {
        name: ".".join([*file.relative_to(ROOT).with_suffix("").parts, name])
        for file in sorted((ROOT / "coordq").rglob("*.py"))
        for name in re.findall(r"^class (\w+)", file.read_text(), re.MULTILINE)
    }


def returned_names(path: str) -> list[str]:
    """The words in the return types of the public methods of a class."""
    methods = inspect.getmembers(pkgutil.resolve_name(path), inspect.isfunction)
    hints = (method.__annotations__.get("return", "") for name, method in methods if name[0] != "_")
    return sorted(set(re.findall(r"\w+", " ".join(hints))))


def api_pages() -> dict[str, str]:
    """Pages that mkdocstrings fills from docstrings. Async classes differ only by `await`."""
    pages = {name: f"# {title}\n" for name, (title, _) in NAME_PAGES.items()}
    for name, module in sorted(coordq._MODULE_OF.items()):  # noqa: SLF001 - the public names
        if not name.startswith("Async") and module != "coordq.errors":
            page = next(
                title for title, (_, parts) in NAME_PAGES.items() if module.startswith(parts)
            )
            pages[page] += f"\n::: coordq.{name}\n" + HIDDEN_MEMBERS.get(name, "")
    apis = {}
    for name, path in features.CLIENT_ATTRIBUTES.items():
        package, _, rest = path.rpartition(".")
        apis[name] = f"{package}._sync.{rest.replace(':Async', '.')}"
        introduction = "The async client has the same methods, with `await`."
        if name in PROVISIONAL_PAGES:
            introduction += f" {PROVISIONAL}"
        pages[name] = f"# client.{name}\n\n{introduction}\n\n::: {apis[name]}\n{NO_HEADING}"
    paths = class_paths()
    pages["bus"] += f"\n::: {paths['BusDeadLettersAPI']}\n"
    # What methods return is often not exported. It goes on the first page that returns it.
    exported = {*coordq.__all__, *testing.__all__}
    left = {name: path for name, path in paths.items() if name not in exported}
    left = {name: path for name, path in left.items() if path not in apis.values()}
    for page, api in (apis | {"client": paths["Client"]}).items():
        for name in returned_names(api):
            pages[page] += f"\n::: {left.pop(name)}\n" if name in left else ""
    pages["errors"] = (
        "# Errors\n\n[The list of errors](../errors.md) lists all codes.\n\n"
        f'::: coordq.errors\n{NO_HEADING}      filters: ["!^_", "!^CODES$"]\n'
    )
    pages["testing"] = f"# Testing\n\n::: coordq.testing\n{NO_HEADING}"
    return pages


# -- the commands --------------------------------------------------------------------------------


def commands(group: click.Group, words: str = "coordq") -> Iterator[tuple[str, click.Command]]:
    """Every command, as it is typed."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None, name
        path = f"{words} {name}"
        if isinstance(command, click.Group):
            yield from commands(command, path)
        else:
            yield path, command


def escaped(text: str) -> str:
    """Plain text, in which Markdown finds no links, tags or emphasis outside of backticks."""
    special = re.compile(r"(`[^`]*`)|[\[\]<*]")
    return special.sub(lambda match: match[1] or f"&#{ord(match[0])};", text)


def paragraphs(text: str | None) -> Iterator[str]:
    """The paragraphs of a help text. Those that click does not wrap are examples."""
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        if paragraph.lstrip().startswith("\b"):
            lines = paragraph.lstrip().removeprefix("\b").strip("\n")
            yield f"```text\n{lines}\n```"
        elif paragraph:
            yield escaped(" ".join(paragraph.split()))


def command_section(path: str, command: click.Command) -> str:
    """What `--help` says about a command, without the options that all commands have."""
    context = click.Context(command, info_name=path, **command.context_settings)
    usage = " ".join([path, *command.collect_usage_pieces(context)])
    sections = option_sections(command, context)
    del sections[GLOBAL_SECTION]
    options = []
    for title, records in sections.items():
        if len(sections) > 1:
            options.append(f"### {title}")
        options += [f"`{names}`\n:   {escaped(text)}" for names, text in records]
    parts = [f"## {path}", f"```text\n{usage}\n```", *paragraphs(command.help), *options]
    return "\n\n".join([*parts, *paragraphs(command.epilog)])


def command_pages() -> dict[str, str]:
    """A page for each section of `coordq --help`, named after the first command in it."""
    shared = "All commands also take the [global options](../command-line.md#global-options)."
    every = list(commands(cli))
    pages = {}
    for title, names in SECTIONS.items():
        sections = [
            command_section(path, command) for path, command in every if path.split()[1] in names
        ]
        introduction = f"{shared} {PROVISIONAL}" if "consensus" in names else shared
        pages[next(iter(names))] = "\n\n".join([f"# {title}", introduction, *sections]) + "\n"
    return pages


def all_pages() -> dict[Path, str]:
    """The text of every page of the site."""
    generated = {"api": api_pages(), "commands": command_pages()}
    return written_pages() | {
        Path("reference", folder, f"{name}.md"): text
        for folder, pages in generated.items()
        for name, text in pages.items()
    }


def llms_txt() -> str:
    """The index for language models (https://llmstxt.org), from the lists in docs/index.md.

    Its links lead to the pages as Markdown, which `main` stages as text files in llms/.
    """
    index = (DOCS / "index.md").read_text()
    first_paragraph = " ".join(index.split("\n\n")[1].split())
    summary = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", first_paragraph)  # without its links
    parts = [
        f"# coordq\n\n> {summary}",
        "Read [the rules](llms/agents/rules.txt) before you write a task with steps or an agent.",
    ]
    for section in re.split(r"^## ", index, flags=re.MULTILINE):
        if pages := re.findall(r"^(?:-|\d+\.) (\[[^]]+])\(([\w/-]+)\.md\)$", section, re.MULTILINE):
            links = "\n".join(f"- {title}(llms/{path}.txt)" for title, path in pages)
            parts.append(f"## {section.splitlines()[0]}\n\n{links}")
    return "\n\n".join(parts) + "\n"


def files_for_models() -> dict[Path, str]:
    """llms.txt, and the Markdown of each page. The site would turn a file `*.md` into HTML."""
    pages = {
        Path("llms", page.relative_to(DOCS)).with_suffix(".txt"): LINK.sub(
            lambda link: re.sub(r"\.md$", ".txt", link[0]), page.read_text()
        )
        for page in DOCS.rglob("*.md")
    }
    return pages | {Path("llms.txt"): llms_txt()}


def main() -> None:
    """Replaces what an earlier run wrote."""
    shutil.rmtree(STAGE, ignore_errors=True)
    shutil.copytree(IMAGES, STAGE / IMAGES.name)
    for page, text in (all_pages() | files_for_models()).items():
        (STAGE / page).parent.mkdir(parents=True, exist_ok=True)
        (STAGE / page).write_text(text)


if __name__ == "__main__":
    main()

"""The generated reference has every public name and command, with its whole text."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

import coordq
from coordq.base import features
from coordq.interfaces.cli.click_base import all_commands
from coordq.interfaces.cli.root import cli
from generators.docs import DOCS
from generators.markdown import headings, item, listed, prose
from generators.public_names import NESTED_APIS, ONLY_MEMBERS, all_members, api_pages

PUBLIC_API = Path(__file__).with_name("public_api.txt").read_text().splitlines()
API_NAMES = NESTED_APIS | {
    path.partition(":Async")[2]: f"client.{name}"
    for name, path in features.CLIENT_ATTRIBUTES.items()
}
"""The heading of each class that is a part of the client."""


@functools.cache
def reference(folder: str) -> str:
    """Returns the text of all pages in a folder of the reference."""
    return "\n".join(page.read_text() for page in sorted(DOCS.glob(f"reference/{folder}/*.md")))


@functools.cache
def sections() -> dict[str, str]:
    """Maps each heading of the Python API to the text below it."""
    parts = re.split(r"^#+ `?([\w.]+)`?(?: \(class\))?$", reference("api"), flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def words(text: str) -> str:
    """Returns a text without its layout, its markup and the targets of its links."""
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"\]\([^)]*\)|&lt;|```\w+", " ", text)))


def is_described(name: str) -> bool:
    """Returns whether a name has a section, or is a member that its class or a base class has."""
    owner, _, member = name.partition(".")
    owner = API_NAMES.get(owner, owner)
    text = sections().get(owner)
    if text is None or not member or f"{owner}.{member}" in sections():
        return text is not None
    bases = re.findall(r"^It extends \[`(\w+)`", text, re.MULTILINE)
    is_field = re.search(rf"^- \[?`{member}`", text, re.MULTILINE)
    return (
        bool(is_field)
        or owner in ONLY_MEMBERS
        or any(is_described(f"{base}.{member}") for base in bases)
    )


def test_every_public_name_has_its_section() -> None:
    """public_api.txt is made from the imported package, and the reference from its source."""
    paths = {re.split(r"[ (]", line)[0] for line in PUBLIC_API}
    paths -= {"command", "error", "event", "setting", "coordq.__version__"}
    module = r"^coordq\.(testing\.|(integrations|interfaces)\.[\w.]+\.)?"
    names = {re.sub(module, "", path) for path in paths} | set(coordq.__all__) - {"__version__"}

    assert len(names) > 1000
    assert [name for name in sorted(names) if not is_described(name)] == []


def test_every_name_that_a_page_imports_has_its_section() -> None:
    pages = "\n".join(path.read_text() for path in DOCS.rglob("*.md"))
    imports = re.findall(r"^from coordq[\w.]* import ([\w, ]+)$", pages, re.MULTILINE)
    names = {name.split()[0] for line in imports for name in line.split(",")}

    assert names - sections().keys() - {"errors", "testing"} == set()


def test_no_sentence_of_a_docstring_is_lost() -> None:
    """The parser of Google's style drops what it does not understand."""
    shown = words(reference("api") + (DOCS / "reference/task-options.md").read_text())
    lost = []
    for page in api_pages().values():
        for entry in page.entries:
            definition = entry.definition
            if entry.name.startswith("Async"):
                continue
            members = all_members(definition).values() if definition.is_class else ()
            for documented in (one for one in (definition, *members) if one.docstring):
                text = re.sub(r"(?m)^(Keyword )?Args:$", "", documented.docstring.value)
                lost += [line for line in text.splitlines() if words(line) not in shown]

    assert lost == []


def test_every_command_has_its_section_with_its_whole_help() -> None:
    shown = words(reference("commands"))

    for path, command in all_commands(cli):
        page = (DOCS / f"reference/commands/{path.split()[0]}.md").read_text()
        paragraphs = f"{command.help}\n\n{command.epilog or ''}".split("\n\n")

        assert f"coordq {path}" in headings(page)
        assert [text for text in paragraphs if words(text) not in shown] == []


def test_every_key_of_the_fleet_file_is_explained() -> None:
    """Its text is the docstring of its field, or the help of its option."""
    page = (DOCS / "reference/fleet-file.md").read_text()

    assert re.findall(r"^- (`\w+`)(?: \([^:\n]*\))?$", page, re.MULTILINE) == []


@pytest.mark.parametrize(
    ("docstring", "markdown"),
    [
        ("A <name>, `<name>` or a[0].", "A &lt;name>, `<name>` or a\\[0\\]."),
        ('**Topic.** A *term*, "*" and 2**n.', '**Topic.** A *term*, "\\*" and 2\\*\\*n.'),
        ("Write:\n\n    f(*a)\n\nDone.", "Write:\n\n```text\nf(*a)\n```\n\nDone."),
        ("One of:\n- a\n  b", "One of:\n\n- a\n  b"),
    ],
)
def test_a_docstring_becomes_markdown(docstring: str, markdown: str) -> None:
    assert prose(docstring) == markdown


def test_an_item_with_paragraphs_stands_apart() -> None:
    items = [item("a", "One."), item("b", "Two.\n\nMore."), item("c", "")]

    assert listed(items) == "- a: One.\n\n- b: Two.\n\n    More.\n\n- c"

"""Copies the tested examples and the lists of the reference into the pages in docs/.

A line with nothing but a link to a file in docs/examples is followed by the text of that file. If
the link ends in `#name,other`, only those top-level definitions of the Python file are copied. A
list stands between two comments, of which the first names it. The list of pages in the index comes
from the navigation in mkdocs.yml. The page of rules is also copied into
the package, as a skill for coding assistants.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
EXAMPLE: Final = re.compile(
    r"^(?P<link>\[(?P<title>[^]]+)\]\((?P<path>[^)#]*examples/[^)#]*)(?<!\.md)"
    r"(?:#(?P<names>[\w,]+))?\))$"
    r"(?:\n```\w+\n(?s:.*?)^```$)?",  # what an earlier run has copied
    re.MULTILINE,
)
LIST: Final = re.compile(
    r"(?P<begin><!-- scripts/generate writes the (?P<name>[\w ]+) here\. -->\n)"
    r"(?s:.*?)(?P<end><!-- The generated list ends here\. -->)"
)
GENERATED_NOTE: Final = "<!-- scripts/generate writes this page from the code. Do not edit it. -->"
SKILL: Final = ROOT / "coordq/.agents/skills/writing-coordq-handlers/SKILL.md"
SKILL_HEADER: Final = """---
name: writing-coordq-handlers
description: The rules for coordq tasks that use steps, waits, durable_models or an agent adapter. \
Use when writing, converting or reviewing such a task or its tools.
---

<!-- scripts/generate copies this file from the documentation's page of rules. -->

"""
LANGUAGES: Final = {
    ".py": "python",
    ".yml": "yaml",
    ".sh": "sh",
    ".mjs": "javascript",
    ".txt": "text",
    "Dockerfile": "dockerfile",
}
"""By suffix, where they differ from it, or by the name of a file that has none."""


def language_of(file: Path) -> str:
    """Returns the language of a file, for highlighting."""
    return LANGUAGES.get(file.suffix or file.name, file.suffix[1:] or "text")


def excerpt(source: str, names: list[str]) -> str:
    """Returns the top-level functions, classes and assignments with these names."""
    lines = source.splitlines(keepends=True)
    definitions = {}
    for node in ast.parse(source).body:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                first_line = min(part.lineno for part in [node, *node.decorator_list])
                definitions[node.name] = lines[first_line - 1 : node.end_lineno]
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                definitions[name] = lines[node.lineno - 1 : node.end_lineno]
    return "\n\n".join("".join(definitions[name]) for name in names)


def code_block(file: Path, names: str | None = None, title: str = "") -> str:
    """Returns an example as a block of code, without the lines that only its test reads."""
    text = re.sub(r"^#! .*\n", "", file.read_text(), flags=re.MULTILINE)
    if names:
        text = excerpt(text, names.split(","))
    attributes = f' title="{title}"' if title else ""
    return f"```{language_of(file)}{attributes}\n{text}```"


def up_to_date(page: Path) -> str:
    """Returns the text of a page with its present examples and lists."""

    def example(found: re.Match[str]) -> str:
        return f"{found['link']}\n{code_block(page.parent / found['path'], found['names'])}"

    def generated_list(found: re.Match[str]) -> str:
        from generators.reference_tables import LISTS  # it imports most of coordq

        return f"{found['begin']}\n{LISTS[found['name'].lower()]()}\n\n{found['end']}"

    return LIST.sub(generated_list, EXAMPLE.sub(example, page.read_text()))


def skill() -> str:
    """Returns the page of rules without its links, since a skill is copied into other projects."""
    rules, _, _further_reading = (DOCS / "agents/rules.md").read_text().rstrip().rpartition("\n\n")
    return SKILL_HEADER + re.sub(r"\[([^]]+)\]\([^)]+\.md[^)]*\)", r"\1", rules) + "\n"


def generate() -> dict[Path, str]:
    """Returns the text of each page, and of the skill."""
    return {page: up_to_date(page) for page in sorted(DOCS.rglob("*.md"))} | {SKILL: skill()}

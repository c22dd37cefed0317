"""Writes the pages of the documentation site to build/docs; `scripts/docs` runs it.

It copies docs/, and adds llms.txt. A file of the checkout that a page links to gets a page below
source/, so the same link works in the site and in a checkout. The link above an example becomes the
title of its block.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import Final

from generators.docs import EXAMPLE, code_block, language_of
from generators.navigation import navigation, pages_in, title_of

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
IMAGES: Final = DOCS / "images"
STAGE: Final = ROOT / "build" / "docs"
LINK: Final = re.compile(r"(?<=\]\()(?!https?:)[^)#\s]+(?=[)#])")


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


def all_pages() -> dict[Path, str]:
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


def llms_txt() -> str:
    """The index for language models (https://llmstxt.org), from the navigation.

    Its links lead to the pages as Markdown, which `main` stages as text files in llms/.
    """
    index = (DOCS / "index.md").read_text()
    first_paragraph = " ".join(index.split("\n\n")[1].split())
    summary = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", first_paragraph)  # without its links
    parts = [
        f"# coordq\n\n> {summary}",
        "Read [the rules](llms/agents/rules.txt) before you write a task with steps or an agent.",
    ]
    for part, entries in navigation().items():
        pages = [page for page in pages_in(entries) if not page.startswith("../")]
        links = (f"- [{title_of(page)}](llms/{page.removesuffix('.md')}.txt)" for page in pages)
        parts += [f"## {part}", "\n".join(links)]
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

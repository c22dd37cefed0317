"""The documents are true and complete: links work, and what they name exists."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from markdown.extensions.toc import slugify  # type: ignore[import-untyped]

import coordq
from coordq.base import features
from coordq.base.settings import SETTINGS
from generators.docs import DOCS, GENERATED_NOTE, SKILL, excerpt
from generators.markdown import FENCED_BLOCK, headings, slug
from site_build.stage_docs import all_pages, files_for_models

ROOT = Path(__file__).parents[2]
FOLDERS = ("coordq", "docs", "lua", "scripts", "tests", "workers")
DOCUMENTS = sorted(
    [*ROOT.glob("*.md"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.md"))]
)
WRITTEN = [path for path in DOCUMENTS if GENERATED_NOTE not in path.read_text()]
"""The documents without those that are made from docstrings."""
ALL_WORDS = "\n".join(path.read_text() for path in DOCUMENTS)
README = (ROOT / "README.md").read_text()
FIGURES = (ROOT / "docs/concepts/performance.md").read_text()
EXAMPLE_PATHS = {
    *("_shared.py", "celery_app.py", "coordq_app.py", "cron_config.py", "greet.py", "manage.py"),
    *("redis.py", "rq_app.py", "setup.py", "workers/bill.py"),
}
"""Files of an application, which the pages use as examples."""


def blocks(language: str, text: str = README) -> list[str]:
    """The code blocks in a language, in order."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


# -- examples ------------------------------------------------------------------------------------


def called(code: str) -> Iterator[tuple[str, str]]:
    """Each API and method in `client.<api>.<method>`."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Attribute):
            owner = node.value
            if isinstance(owner.value, ast.Name) and owner.value.id == "client":
                yield owner.attr, node.attr


@pytest.mark.parametrize("path", WRITTEN, ids=lambda path: str(path.relative_to(ROOT)))
def test_examples_call_methods_that_exist(path: Path, redis_url: str) -> None:
    """Fragments of programs cannot be run, but they must parse and name real methods."""
    with coordq.connect(redis_url) as client:
        missing = [
            f"client.{api}.{method}"
            for code in blocks("python", path.read_text())
            for api, method in called(code)
            if not hasattr(getattr(client, api, None), method)
        ]

    assert missing == []


# -- figures -------------------------------------------------------------------------------------


def test_the_chart_and_the_table_of_peers_are_from_the_same_run() -> None:
    """Matplotlib draws a text as an outline, and notes the text in a comment."""
    chart = (ROOT / "docs/images/peers.svg").read_text()
    table = FIGURES.partition("### Default settings")[2].partition("\n### ")[0]

    in_chart = set(re.findall(r"<!-- ([\d,.]+) -->", chart))

    assert in_chart
    assert in_chart <= set(re.findall(r"\| +([\d,.]+) ", table))


def test_the_readme_is_short() -> None:
    assert len(README.split()) <= 1300


def test_the_manual_is_short() -> None:
    """Limits and rare cases belong into docstrings, from which the reference is generated."""
    left_out = ("reference", "examples")
    pages = [page for page in DOCS.rglob("*.md") if page.relative_to(DOCS).parts[0] not in left_out]

    assert len(pages) <= 75
    assert sum(len(page.read_text().split()) for page in pages) <= 75_000
    assert len((DOCS / "index.md").read_text().split()) <= 700


RELEASE = re.compile(r"(?<![\w.=/-])0\.\d\.\d+(?!\.?\d)|\b(?:coordq|[Rr]elease) \d+\.\d+")
"""How a release of coordq is named. An address such as 0.0.0.0 does not match."""


def test_no_page_names_a_release() -> None:
    """Pages describe the present. What has changed is in the changelog and on the upgrade page."""
    named = {}
    for path in set(DOCUMENTS) - {ROOT / "CHANGELOG.md", DOCS / "production/upgrading.md"}:
        text = re.sub(r"(?ms)^## Compatibility and releases$.*?(?=^## |\Z)", "", path.read_text())
        if releases := RELEASE.findall(text):
            named[str(path.relative_to(ROOT))] = releases

    assert named == {}


def test_the_rules_of_a_handler_fit_on_one_page() -> None:
    """Each rule has a wrong and a right example."""
    page = (ROOT / "docs/agents/rules.md").read_text()
    _introduction, *rules, _what_no_worker_can_know = page.split("\n## ")

    assert len(page.split()) <= 800
    assert all("# wrong" in rule and "# right" in rule for rule in rules)


def test_the_index_for_language_models_leads_to_pages() -> None:
    files = files_for_models()
    linked = set(map(Path, re.findall(r"\]\(([^)]+)\)", files[Path("llms.txt")])))

    assert {Path("llms/agents/rehearsal.txt"), Path("llms/reference/api/context.txt")} <= linked
    assert linked <= files.keys()


MEASUREMENT = re.compile(
    r"\d ?(?:us|µs)\b|\d\.\d+ ms|\bp(?:50|99) is \d|\d % of (?:a|one) (?:Redis )?core"
    r"|\d (?:m?s) of (?:CPU|one core)|\d,\d{3} ?(?:\w+ ?)?(?:a second|per second|/s\b)"
    r"|(?:times|\dx) faster"
)
"""How measured speeds and costs are written. Settings, such as a lease of 10 s, do not match."""


def figures_without_conditions(page: str) -> list[str]:
    """Measurements in sections that name no command, or on a page that names no machine."""
    has_machine = re.search(r"\d (?:\w+ )?cores|performance\.md", page)
    return [
        figure
        for section in re.split(r"^## ", page, flags=re.MULTILINE)
        if not (has_machine and re.search(r"`scripts/\w+\.py", section))
        for figure in MEASUREMENT.findall(" ".join(section.split()))
    ]


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_page_claims_only_what_can_be_checked(path: Path) -> None:
    """A reader can repeat a measurement only with its command and its conditions."""
    assert figures_without_conditions(path.read_text()) == []


@pytest.mark.parametrize("claim", ["50,000 tasks a second", "9,000/s", "0.4 ms", "3x faster"])
def test_a_figure_without_conditions_is_found(claim: str) -> None:
    """The check itself: it needs both the machine and a command in the same section."""
    assert figures_without_conditions(f"{claim} on 2 cores")
    assert figures_without_conditions(f"{claim}, by `scripts/run.py bench`")
    assert figures_without_conditions(f"{claim} on 2 cores\n## Other\n`scripts/run.py bench`")
    assert not figures_without_conditions(f"{claim} on 2 cores, by `scripts/run.py bench`")


def test_every_program_that_is_named_exists() -> None:
    """A figure without the command that prints it is a claim."""
    named = set(re.findall(r"`(?:\./|\.venv/bin/python )?(scripts/[\w-]+(?:\.\w+)?)\b", ALL_WORDS))

    assert named
    assert [name for name in sorted(named) if not (ROOT / name).exists()] == []


# -- completeness --------------------------------------------------------------------------------


def settings() -> set[str]:
    """Every environment variable that the package reads by name."""
    source = "\n".join(
        path.read_text()
        for folder in ("coordq", "workers")
        for path in (ROOT / folder).rglob("*.py")
    )
    read = re.findall(r'(?:settings\.get\(|^SETTING: Final = )"([A-Z0-9_]+)"', source, re.MULTILINE)
    return {f"COORDQ_{name}" for name in read} | set(re.findall(r'"(COORDQ_[A-Z_]+[A-Z])"', source))


@pytest.mark.parametrize("setting", sorted(settings()))
def test_every_setting_is_documented(setting: str) -> None:
    """Whatever changes how coordq behaves can be looked up."""
    assert setting.removeprefix("COORDQ_") in SETTINGS or re.search(rf"\b{setting}\b", ALL_WORDS)


def test_every_part_of_the_client_is_listed() -> None:
    """The page of the client leads to the guide of each."""
    page = (ROOT / "docs/reference/client.md").read_text()

    assert [name for name in features.CLIENT_ATTRIBUTES if f"`client.{name}`" not in page] == []


def test_every_example_is_shown() -> None:
    """A program or session that no page links to is read by nobody."""
    linked = {
        (path.parent / target).resolve()
        for path in DOCUMENTS
        for target in re.findall(r"\]\(([^)#]+)", path.read_text())
    }

    assert set((ROOT / "docs/examples").rglob("*.console")) - linked == set()


@functools.cache
def anchors(page: Path) -> set[str]:
    """The anchors of a page that work both on GitHub and in the site, whose rules differ."""
    titles = headings(page.read_text())
    return {slug(title) for title in titles if slug(title) == slugify(title, "-")}


def leads_somewhere(file: Path, anchor: str) -> bool:
    """Whether a file exists, and has the heading or, for an excerpt, the definitions."""
    file = file / "README.md" if file.is_dir() else file
    if not anchor or not file.exists():
        return file.exists()
    if file.suffix != ".py":
        return anchor in anchors(file.resolve())
    try:
        return bool(excerpt(file.read_text(), anchor.split(",")))
    except KeyError:
        return False


def test_every_link_leads_somewhere() -> None:
    """Links between documents, and the headings they point at."""
    broken = [
        f"{path.relative_to(ROOT)}: {target}#{anchor}"
        for path in DOCUMENTS
        for target, anchor in re.findall(
            r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", FENCED_BLOCK.sub("", path.read_text())
        )
        if not leads_somewhere(path.parent / target if target else path, anchor)
    ]

    assert broken == []


def test_a_broken_link_is_found(tmp_path: Path) -> None:
    """The check itself. GitHub and the site give the second heading different anchors."""
    page, example = tmp_path / "page.md", tmp_path / "shop.py"
    page.write_text("# `Job.wait_for`\n\n## In & out\n\n```sh\n# a comment\n```\n")
    example.write_text("def refund(): ...\n")

    assert anchors(page) == {"jobwait_for"}
    assert leads_somewhere(example, "refund")
    assert not leads_somewhere(example, "refund,Order")
    assert not leads_somewhere(tmp_path / "other.md", "")


def test_every_page_that_the_source_names_exists() -> None:
    """In messages, `doctor`, the dashboard, the alert rules, the skill and comments."""
    parts = "|".join(folder.name for folder in DOCS.iterdir() if folder.is_dir())
    mention = re.compile(rf"(?<![\w/.])(?:docs/|(?=(?:{parts})/))([\w/-]+\.md)(?:#([\w-]+))?")
    suffixes = {".py", ".lua", ".html", ".js", ".json", ".yml", ".yaml", ".toml", ".service", ""}
    sources = [
        path
        for path in [
            *ROOT.iterdir(),
            *(one for name in FOLDERS for one in (ROOT / name).rglob("*")),
        ]
        if path.suffix in suffixes and path.is_file()
    ]
    named = {
        (str(path.relative_to(ROOT)), page, anchor)
        for path in [SKILL, *sources]
        for page, anchor in mention.findall(path.read_text(errors="replace"))
    }

    assert any(source.endswith("alerts.yml") and anchor for source, _, anchor in named)
    assert [one for one in sorted(named) if not leads_somewhere(DOCS / one[1], one[2])] == []


def test_every_page_can_be_reached() -> None:
    """A page that neither the navigation nor another page links to is read by nobody."""
    reached: set[Path] = set()
    ahead = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    while ahead:
        path = ahead.pop()
        if path not in reached:
            reached.add(path)
            targets = re.findall(r"\]\((?!https?:)([^)#]+)", path.read_text())
            found = [(path.parent / target).resolve() for target in targets]
            pages = [one / "README.md" if one.is_dir() else one for one in found]
            ahead += [page for page in pages if page.suffix == ".md"]

    assert set(DOCUMENTS) - reached == {SKILL}  # It is a copy of a page.


def test_every_page_is_in_the_navigation() -> None:
    """The site, the index and llms.txt list the pages of mkdocs.yml."""
    listed = set(re.findall(r"- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    pages = {str(page) for page in all_pages()}
    own = {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}

    assert own <= listed <= pages


def test_every_feature_has_a_readme() -> None:
    """A maintainer who opens a folder learns what it does and what must hold."""
    groups = ("work", "fleet", "coordination", "integrations", "interfaces")
    folders = [ROOT / "coordq/base", ROOT / "coordq/engine"] + [
        path.parent
        for group in groups
        for path in (ROOT / "coordq" / group).glob("[!_]*/__init__.py")
    ]

    for folder in folders:
        assert (folder / "README.md").exists(), folder


@pytest.mark.parametrize("path", WRITTEN, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_path_that_is_named_exists(path: Path) -> None:
    """Files move. A path in backticks is the end of a path in the checkout, or an example."""
    named = re.findall(r"`(?:\./)?([\w./-]+)`", path.read_text())
    ours = re.compile(rf"(?:{'|'.join(FOLDERS)})/.*|.*\w(?:/|\.py|\.lua|\.md)")

    assert {name.rstrip("/") for name in named if ours.fullmatch(name)} - known_paths() == set()


@functools.cache
def known_paths() -> set[str]:
    """The examples, and each file and folder of the checkout with none to all of its parents."""
    paths = [*ROOT.iterdir(), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    parts = [path.relative_to(ROOT).parts for path in paths]
    return EXAMPLE_PATHS | {"/".join(one[start:]) for one in parts for start in range(len(one))}


def test_documents_name_no_machine() -> None:
    """No paths of somebody's home, no private hosts: the documents are everybody's."""
    found = re.findall(r"(?<![\w.])/(?:home|root|Users|work|tmp)/\w+", ALL_WORDS)

    assert found == []

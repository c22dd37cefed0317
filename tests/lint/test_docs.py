"""The documents are true: every feature is named, links work, generated tables are current.

Tables that follow from the code stand between `<!-- made from ... -->` and `<!-- end -->`. When
the code changes, `REWRITE=1 ./scripts/test tests/lint/test_docs.py` writes them anew.
"""

from __future__ import annotations

import ast
import functools
import inspect
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import coordq
from _stage_docs import all_pages, commands, first_line
from coordq import errors
from coordq.base import features
from coordq.base.metrics import RECORDED, Metric
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.engine import agent_keys, keys
from coordq.fleet.bus import keys as bus_keys
from coordq.interfaces.cli.root import SECTIONS, cli
from coordq.interfaces.metrics import definitions
from coordq.work.tasks.model import TERMINAL
from tests.lua_keys import LUA_KEYS
from tests.work.tasks.transitions import NEXT

ROOT = Path(__file__).parents[2]
FOLDERS = ("coordq", "docs", "lua", "scripts", "tests", "workers")
DOCUMENTS = sorted(
    [*ROOT.glob("*.md"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.md"))]
)
ALL_WORDS = "\n".join(path.read_text() for path in DOCUMENTS)
README = (ROOT / "README.md").read_text()
FIGURES = (ROOT / "docs/explanation/figures.md").read_text()
COMMANDS = (ROOT / "docs/reference/command-line.md").read_text()
README_MAX = 220
"""Lines: a visitor reads no more before deciding."""
FEATURE_README_MAX = 40
EXAMPLE_PATHS = {
    *("_shared.py", "celery_app.py", "coordq_app.py", "cron_config.py", "greet.py", "manage.py"),
    *("redis.py", "rq_app.py", "setup.py", "workers/bill.py"),
}
"""Files of an application, which the pages use as examples."""
INTERNAL = {
    "client.breakers.begin_call",
    "client.breakers.bulkhead",
    "client.breakers.end_call",
    "client.breakers.needs_refresh",
    "client.breakers.refresh",
    "client.bus.close",
    "client.consensus.close",
    "client.flows.close",
    "client.plans.close",
    "client.sessions.for_handler",
    "client.tasks.close",
    "client.verdicts.check_result",
    "client.verdicts.trusted_list",
}
"""Methods that only coordq itself calls."""


def blocks(language: str, text: str = README) -> list[str]:
    """The code blocks in a language, in order."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def test_the_readme_is_short() -> None:
    """A longer subject has a page of its own, and a link."""
    assert len(README.splitlines()) <= README_MAX


# -- examples ------------------------------------------------------------------------------------


def test_the_first_example_has_twelve_lines() -> None:
    """Short enough to be read before anybody decides whether to read on."""
    assert len(blocks("python")[0].splitlines()) == 12


def called(code: str) -> Iterator[tuple[str, str]]:
    """Each API and method in `client.<api>.<method>`."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Attribute):
            owner = node.value
            if isinstance(owner.value, ast.Name) and owner.value.id == "client":
                yield owner.attr, node.attr


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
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


def test_each_figure_of_the_readme_is_one_of_those_that_were_measured() -> None:
    """figures.md says when and how: a figure that is taken anew is written in both."""
    numbers = re.compile(r"\d[\d,]*(?:\.\d+)?")
    measured = {float(one.replace(",", "")) for one in numbers.findall(FIGURES)}
    section = README.partition("## Numbers")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| ([^|]*) \| (\d.*) \|$", section, re.MULTILINE)

    assert len(rows) >= 5
    for figure, value in rows:
        found = {float(one.rstrip(",").replace(",", "")) for one in numbers.findall(value)}
        assert found <= measured, figure


BOASTS = re.compile(
    r"\bperfect|zero[- ]overhead|guaranteed consensus|industry[- ]leading", re.IGNORECASE
)
MEASUREMENT = re.compile(
    r"\d ?(?:us|µs)\b|\d\.\d+ ms|\bp(?:50|99) is \d|\d % of (?:a|one) (?:Redis )?core"
    r"|\d (?:m?s) of (?:CPU|one core)|\d,\d{3} ?(?:\w+ ?)?(?:a second|per second|/s\b)"
    r"|(?:times|\dx) faster"
)
"""How measured speeds and costs are written. Settings, such as a lease of 10 s, do not match."""


def figures_without_conditions(page: str) -> list[str]:
    """Measurements in sections that name no command, or on a page that names no machine."""
    has_machine = re.search(r"\d (?:\w+ )?cores|figures\.md", page)
    return [
        figure
        for section in re.split(r"^## ", page, flags=re.MULTILINE)
        if not (has_machine and re.search(r"`scripts/\w+\.py", section))
        for figure in MEASUREMENT.findall(" ".join(section.split()))
    ]


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_page_claims_only_what_can_be_checked(path: Path) -> None:
    """A reader can repeat a measurement only with its command and its conditions."""
    page = path.read_text()

    assert BOASTS.findall(" ".join(page.split())) == []
    assert figures_without_conditions(page) == []


@pytest.mark.parametrize("claim", ["50,000 tasks a second", "9,000/s", "0.4 ms", "3x faster"])
def test_a_figure_without_conditions_is_found(claim: str) -> None:
    """The check itself: it needs both the machine and a command in the same section."""
    assert figures_without_conditions(f"{claim} on 2 cores")
    assert figures_without_conditions(f"{claim}, by `scripts/bench.py`")
    assert figures_without_conditions(f"{claim} on 2 cores\n## Other\n`scripts/bench.py`")
    assert not figures_without_conditions(f"{claim} on 2 cores, by `scripts/bench.py`")


def test_every_program_that_is_named_exists() -> None:
    """A figure without the command that prints it is a claim."""
    named = set(re.findall(r"`(?:\./|\.venv/bin/python )?(scripts/[\w-]+(?:\.\w+)?)\b", ALL_WORDS))

    assert named
    assert [name for name in sorted(named) if not (ROOT / name).exists()] == []


# -- completeness --------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [path for path, _ in commands(cli)])
def test_every_command_is_documented(command: str) -> None:
    """A command that no page names is found by nobody; the README has its first word."""
    assert f"`{command}`" in COMMANDS
    assert f"`{' '.join(command.split()[:2])}`" in README


def settings() -> set[str]:
    """Every environment variable that the package reads by name."""
    source = "\n".join(
        path.read_text()
        for folder in ("coordq", "workers")
        for path in (ROOT / folder).rglob("*.py")
    )
    read = re.findall(r'(?:settings\.get\(|^SETTING: Final = )"(\w+)"', source, re.MULTILINE)
    return {f"COORDQ_{name}" for name in read} | set(re.findall(r'"(COORDQ_[A-Z_]+[A-Z])"', source))


@pytest.mark.parametrize("setting", sorted(settings()))
def test_every_setting_is_documented(setting: str) -> None:
    """Whatever changes how coordq behaves can be looked up."""
    assert f"`{setting}`" in ALL_WORDS


def test_every_method_is_documented(redis_url: str) -> None:
    """The client's page names each method in the section of its API."""
    text = (ROOT / "docs/reference/client.md").read_text()
    parts = re.split(r"^(?=`client\.)", text, flags=re.MULTILINE)[1:]
    documented = {part.split("`")[1]: part for part in parts}
    with coordq.connect(redis_url) as client:
        apis = {name: type(getattr(client, name)) for name in features.CLIENT_ATTRIBUTES}
    methods = {
        f"client.{name}.{method}": f"`{method}`" in documented.get(f"client.{name}", "")
        for name, api in apis.items()
        for method in vars(api)
        if method[0] != "_" and method != "for_client"
    }

    assert len(apis) > 10
    assert {method for method, is_documented in methods.items() if not is_documented} <= INTERNAL


def test_every_link_leads_somewhere() -> None:
    """Links between documents, and the headings they point at."""
    for path in DOCUMENTS:
        for target, heading in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", path.read_text()):
            found = (path.parent / target).resolve() if target else path
            file = found / "README.md" if found.is_dir() else found
            assert file.exists(), f"{path.name}: {target}"
            headings = re.findall(r"^#+ (.*)$", file.read_text(), re.MULTILINE) if heading else []
            assert not heading or heading in [text.lower().replace(" ", "-") for text in headings]


def test_every_page_can_be_reached_from_the_readme() -> None:
    """A page that nothing links to is read by nobody."""
    reached: set[Path] = set()
    ahead = [ROOT / "README.md"]
    while ahead:
        path = ahead.pop()
        if path not in reached:
            reached.add(path)
            targets = re.findall(r"\]\((?!https?:)([^)#]+)", path.read_text())
            found = [(path.parent / target).resolve() for target in targets]
            pages = [one / "README.md" if one.is_dir() else one for one in found]
            ahead += [page for page in pages if page.suffix == ".md"]

    assert set(DOCUMENTS) - reached == set()


def test_every_page_is_in_the_navigation() -> None:
    """The site lists its pages in mkdocs.yml. Files of the checkout are reached by links."""
    listed = set(re.findall(r"- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    pages = {str(page) for page in all_pages()}
    own = {page for page in pages if not page.startswith("source/") and ".py." not in page}

    assert own <= listed <= pages


def test_every_feature_has_a_short_readme() -> None:
    """A maintainer who opens a folder learns on one screen what it does and what must hold."""
    groups = ("work", "fleet", "coordination", "integrations", "interfaces")
    folders = [ROOT / "coordq/base", ROOT / "coordq/engine"] + [
        path.parent for group in groups for path in (ROOT / "coordq" / group).glob("*/__init__.py")
    ]

    for folder in folders:
        assert len((folder / "README.md").read_text().splitlines()) <= FEATURE_README_MAX, folder


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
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


def test_the_tutorial_lists_every_chapter() -> None:
    """In the order of their numbers, of which no two are the same."""
    folder = ROOT / "tests" / "tutorial"
    chapters = sorted(path.name for path in folder.glob("test_*.py"))
    contents = (ROOT / "docs/start/tutorial.md").read_text()
    listed = re.findall(r"^\| \[`(test_\w+\.py)`\]\(\S+/\1\) \|", contents, re.MULTILINE)

    assert listed == chapters
    assert len({name.split("_")[1] for name in chapters}) == len(chapters)


def test_documents_name_no_machine() -> None:
    """No paths of somebody's home, no private hosts: the documents are everybody's."""
    found = re.findall(r"(?<![\w.])/(?:home|root|Users|work|tmp)/\w+", ALL_WORDS)

    assert found == []


# -- generated tables ----------------------------------------------------------------------------


def states() -> str:
    """The state diagram."""
    arrows: dict[tuple[str, str], list[str]] = {}
    for state, events in NEXT.items():
        for event, then in events.items():
            arrows.setdefault((state.value, then.value), []).append(event)
    lines = ["```mermaid", "stateDiagram-v2", "    [*] --> ready", "    [*] --> scheduled"]
    lines += [f"    {a} --> {b}: {', '.join(names)}" for (a, b), names in arrows.items()]
    lines += [f"    {state.value} --> [*]" for state in sorted(TERMINAL)]
    return "\n".join([*lines, "```"])


def key_table() -> str:
    """Every key with its type."""
    rows = [f"| `{key}` | {first_line(holds)} |" for key, holds in LUA_KEYS.items()]
    functions = [
        *inspect.getmembers(keys, inspect.isfunction),
        *inspect.getmembers(plan_keys, inspect.isfunction),
        *inspect.getmembers(bus_keys, inspect.isfunction),
        *inspect.getmembers(memory_keys, inspect.isfunction),
        *inspect.getmembers(verdict_keys, inspect.isfunction),
        *inspect.getmembers(agent_keys, inspect.isfunction),
    ]
    for name, function in functions:
        if name != "root":
            words = [f"<{word}>" for word in list(inspect.signature(function).parameters)[1:]]
            rows.append(f"| `{function('', *words)}` | {first_line(function.__doc__)} |")
    return "\n".join(["| key | holds |", "|---|---|", *sorted(rows)])


def error_table() -> str:
    """Every code: that of a class, then the others that it is raised with, then its subclasses."""

    def rows(kind: type[errors.CoordqError]) -> Iterator[str]:
        listed = {kind.code: kind.__doc__, **errors.CODES.get(kind, {})}
        for code, meaning in listed.items():
            exit_code = kind("", code=code).exit_code
            yield f"| `{code}` | `{kind.__name__}` | {exit_code} | {first_line(meaning)} |"
        for child in sorted(kind.__subclasses__(), key=lambda one: one.__name__):
            if child.__module__ == errors.__name__:
                yield from rows(child)

    head = ["| code | class | exit | means |", "|---|---|---|---|"]
    return "\n".join([*head, *rows(errors.CoordqError)])


def script_table() -> str:
    """Every script, in the first sentence of its header."""
    rows = []
    for path in sorted((ROOT / "lua").rglob("*.lua")):
        name = path.relative_to(ROOT / "lua").with_suffix("")
        header = path.read_text().split("]]")[0]
        summary = header.split("\n\n")[0].partition(":")[2]
        rows.append(f"| `{name}` | {' '.join(summary.split())} |")
    return "\n".join(["| script | does |", "|---|---|", *rows])


def command_table() -> str:
    """Every command by section, in the first sentences of its help."""
    lines = []
    for section, specs in SECTIONS.items():
        lines += [f"### {section}", "", "| command | does |", "|---|---|"]
        for path, command in commands(cli):
            if path.split()[1] in specs:
                lines.append(f"| `{path}` | {first_line(command.help)} |")
        lines.append("")
    return "\n".join(lines).rstrip()


def metric_tables() -> str:
    """Every metric with its labels, by who reports it."""
    source = inspect.getsource(definitions)
    scraped = {name: one for name, one in vars(definitions).items() if isinstance(one, Metric)}
    own = [one for name, one in scraped.items() if f"{name}:" in source.partition("the fleet,")[0]]
    tables = {
        "The fleet": [one for one in scraped.values() if one not in own],
        "Each worker and supervisor": own,
        "Each process, also with `MetricsCollector`": list(RECORDED.values()),
    }
    lines = []
    for title, metrics in tables.items():
        lines += [f"### {title}", "", "| metric | type | labels | measures |", "|---|---|---|---|"]
        for one in metrics:
            lines.append(
                f"| `{one.name}` | {one.kind} | {', '.join(one.labels)} | {one.description} |"
            )
        lines.append("")
    return "\n".join(lines).rstrip()


GENERATED: dict[str, Callable[[], str]] = {
    "docs/guides/tasks.md": states,
    "docs/production/metrics.md": metric_tables,
    "docs/production/redis.md": key_table,
    "docs/reference/command-line.md": command_table,
    "docs/reference/client.md": error_table,
    "lua/README.md": script_table,
}
_SECTION = re.compile(r"(<!-- made from [^>]*-->\n)(.*?)(<!-- end -->)", re.DOTALL)


@pytest.mark.parametrize("name", GENERATED)
def test_generated_tables_are_current(name: str) -> None:
    """A table that was right once is worse than none: with REWRITE=1 it is written anew."""
    path = ROOT / name
    text = path.read_text()
    fresh = _SECTION.sub(lambda found: f"{found[1]}\n{GENERATED[name]()}\n\n{found[3]}", text)
    if os.environ.get("REWRITE"):
        path.write_text(fresh)
        return

    assert fresh == text, f"{name} is out of date: run REWRITE=1 pytest {Path(__file__).name}"

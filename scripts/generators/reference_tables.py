"""The lists of the reference, generated from the code. `docs.py` puts them into pages."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from coordq import errors
from coordq.base.metrics import RECORDED, Metric
from coordq.base.settings import SETTINGS
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.engine import agent_keys, keys
from coordq.fleet.bus import keys as bus_keys
from coordq.interfaces.metrics import definitions
from coordq.work.jobs import keys as job_keys
from coordq.work.tasks.events.model import EVENTS
from coordq.work.tasks.options.table import DEPENDS_ON, OPTIONS, TaskOptions
from generators.markdown import item, listed, prose
from generators.navigation import list_of_pages
from generators.task_options import option_helps
from tests.lua_keys import LUA_KEYS

LUA: Final = Path(__file__).resolve().parents[2] / "lua"


def first_line(doc: str | None) -> str:
    """The first paragraph of a docstring, on one line, safe inside a table."""
    return " ".join((doc or "").split("\n\n")[0].split()).replace("|", "\\|")


def table(head: str, rows: list[str]) -> str:
    """A Markdown table. The cells of the head and of each row are separated by ` | `."""
    rule = " | ".join("---" for _ in head.split(" | "))
    return "\n".join(f"| {row} |" for row in (head, rule, *rows))


def task_options() -> str:
    """A section for each field of TaskOptions, with its type, default and docstring."""
    types = TaskOptions.__annotations__
    return "\n\n".join(
        f"## {name}\n\nType: `{types[name]}`. Default: `{OPTIONS[name].default!r}`.\n\n{text}"
        for name, text in option_helps().items()
    )


def options_of_callers() -> str:
    """What a caller from the network may do with each task option."""
    rules = {
        "set": "set it",
        "set-unless-declared": "set it, unless the task declares it",
        "lower": "lower it",
        "add": "add headers, except those that begin with `a2a-` or `coordq-`",
        "nothing": "not change it",
    }
    callers = {name: row.caller for name, row in OPTIONS.items()} | {DEPENDS_ON: "set"}
    rows = []
    for rule, text in rules.items():
        names = ", ".join(f"`{name}`" for name, caller in callers.items() if caller == rule)
        rows.append(f"{names} | {text}")
    return table("Option | A caller may", rows)


def settings() -> str:
    """A section for each environment variable."""
    return "\n\n".join(f"### COORDQ_{name}\n\n{prose(text)}" for name, text in SETTINGS.items())


def events() -> str:
    """Every kind of event."""
    return table("Event | Meaning", [f"`{kind}` | {text}" for kind, text in EVENTS.items()])


def error_codes() -> str:
    """Every code: that of a class, then the others that it is raised with, then its subclasses."""

    def sections(kind: type[errors.CoordqError]) -> Iterator[str]:
        yield f"## {kind.__name__}"
        meanings = {kind.code: first_line(kind.__doc__), **errors.CODES.get(kind, {})}
        yield listed(
            item(f"`{code}` (exit code {kind('', code=code).exit_code})", prose(meaning))
            for code, meaning in meanings.items()
        )
        for child in sorted(kind.__subclasses__(), key=lambda subclass: subclass.__name__):
            if child.__module__ == errors.__name__:
                yield from sections(child)

    return "\n\n".join(sections(errors.CoordqError))


def metrics() -> str:
    """Every metric with its labels, by who reports it."""
    of_processes = inspect.getsource(definitions).partition("the fleet,")[0]
    scraped = {
        name: metric for name, metric in vars(definitions).items() if isinstance(metric, Metric)
    }
    own = [metric for name, metric in scraped.items() if f"{name}:" in of_processes]
    groups = {
        "The fleet": [metric for metric in scraped.values() if metric not in own],
        "Each worker and supervisor": own,
        "Each process, also with `MetricsCollector`": list(RECORDED.values()),
    }
    parts = []
    for title, members in groups.items():
        items = []
        for metric in members:
            labels = f", with the labels {', '.join(metric.labels)}" if metric.labels else ""
            items.append(item(f"`{metric.name}` ({metric.kind}{labels})", metric.description))
        parts += [f"## {title}", listed(items)]
    return "\n\n".join(parts)


def redis_keys() -> str:
    """Every key with its type."""
    rows = [f"`{key}` | {first_line(holds)}" for key, holds in LUA_KEYS.items()]
    for module in (keys, job_keys, plan_keys, bus_keys, memory_keys, verdict_keys, agent_keys):
        for name, function in inspect.getmembers(module, inspect.isfunction):
            if name != "root":
                words = [f"<{word}>" for word in list(inspect.signature(function).parameters)[1:]]
                key = function("", *words)
                if isinstance(key, str) and key not in LUA_KEYS:
                    rows.append(f"`{key}` | {first_line(function.__doc__)}")
    return table("Key | Holds", sorted(rows))


def lua_scripts() -> str:
    """Every script, with the first paragraph of its header."""
    rows = []
    for path in sorted(LUA.rglob("*.lua")):
        summary = first_line(path.read_text().split("]]")[0]).partition(":")[2]
        rows.append(f"`{path.relative_to(LUA).with_suffix('')}` |{summary}")
    return table("Script | Does", rows)


LISTS: Final[dict[str, Callable[[], str]]] = {
    build.__name__.replace("_", " "): build
    for build in (
        task_options,
        options_of_callers,
        settings,
        events,
        error_codes,
        metrics,
        redis_keys,
        lua_scripts,
        list_of_pages,
    )
}
"""By the words with which a page asks for them."""

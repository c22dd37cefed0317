"""Decides which names the reference of the Python API shows, and on which page.

griffe reads the source without importing it, so the result depends neither on the version of Python
nor on the extras that are installed.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import griffe

from coordq.base import features

ROOT: Final = Path(__file__).resolve().parents[2]

EXPORTED_PAGES: Final = {
    "client": ("Connecting", ("coordq.connection", "coordq._sync.client", "coordq.client")),
    "agent": ("The Agent class", ("coordq.work.handlers.agent",)),
    "context": ("The Context class", ("coordq.work.handlers.context",)),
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
"""The title of each page, and its modules. A name of `coordq` is on the first page that fits.

Names that fit none, such as `run_worker`, are on the page of the client.
"""
MODULE_PAGES: Final[dict[str, tuple[str, dict[str, str]]]] = {
    "errors": ("Error classes", {"errors": ""}),
    "testing": (
        "Testing",
        {"testing": "", "pytest_plugin": "coordq_runner coordq_url coordq_client coordq_worker"},
    ),
    "integrations": (
        "Integrations and servers to mount",
        {
            "integrations.pydantic_ai": "",
            "integrations.openai_agents": "",
            "integrations.langchain": "",
            "integrations.any_agent": "",
            "integrations.ag_ui": "",
            "integrations.django": "discover_agents",
            "integrations.django.backend": "CoordqBackend",
            "integrations.rq": "",
            "integrations.sentry": "SentryMiddleware",
            "integrations.opentelemetry": "instrument uninstrument",
            "interfaces.dashboard": "",
            "interfaces.dashboard.django": "dashboard_urls",
            "interfaces.http": "",
            "interfaces.a2a": "",
        },
    ),
    "ready-made-agents": (
        "Ready-made agents",
        {
            "workers.echo": "echo",
            "workers.http": "fetch",
            "workers.shell": "shell_agent CommandResult",
            "workers.audit": "audit_file audit_functions audit_text audit_and_publish "
            "audit_summary audit_report",
        },
    ),
}
"""The title of each page, and its modules with their public names, by default their `__all__`."""
NESTED_APIS: Final = {"BusDeadLettersAPI": "client.bus.dead_letters"}

HIDDEN_MEMBER: Final = re.compile(
    r"_(?!_)|JSON_|(engine|directory|context|judge_handlers|more_queues|turn_async"
    r"|to_redis|task_request|jitter_of|format_occurrence|non_default_settings)$"
)
"""Private members, and attributes that the parts of coordq share with each other."""
ONLY_MEMBERS: Final = {
    "Suspended": ("kind", "key", "name"),  # A test may read which wait has raised it.
    "CoordqDurability": (),  # Only Pydantic AI calls its hooks.
    "TaskSpec": ("name", "queue", "priority", "tenant", "headers", "limits", "result_ttl"),
    "Partition": ("since_ms", "zone", "missing", "returned", "crashed", "stragglers", "to_json"),
}
"""The public members of classes whose other members are not for applications."""
SPECIAL_METHODS: Final = re.compile(
    r"__(call|await|a?iter|a?next|a?enter|a?exit|len|bool|contains|\w+item|r?rshift|r?or)__"
)
"""The special methods that give a class its syntax. They are shown if they have a docstring."""
INTERNAL_CLASSES: Final = frozenset(
    {
        *("BatchDecorator", "CompiledFlow", "Condition", "CounterSnapshot", "DeclaredSchedule"),
        *("DeclaredTask", "Dependency", "Handler", "KeptOccurrences", "Listener", "TaskDecorator"),
        *("PendingConnection", "TaskRequest", "TaskTemplate", "WorkspaceBlock"),
        *("BalancedCall", "Decision", "FirstResult", "Link", "NodeResult", "SignedVote"),
    }
)
"""Classes that public members name, but that applications do not use."""


@dataclass(frozen=True, slots=True)
class PublicName:
    """A name that has a section."""

    name: str
    """As a user writes it, such as `Flow` or `client.tasks`."""
    definition: Any
    """griffe's description of the class, function, constant or module."""
    path: str = ""
    """The path by which it is imported. Empty for a class that methods only return."""


@dataclass(frozen=True, slots=True)
class APIPage:
    """A page in docs/reference/api."""

    title: str
    entries: list[PublicName] = field(default_factory=list)


@functools.cache
def package() -> Any:
    """Returns griffe's description of coordq, with workers/ mounted as in the wheel."""
    loader = griffe.GriffeLoader(search_paths=[ROOT], allow_inspection=False)
    coordq: Any = loader.load("coordq", try_relative_path=False)
    coordq.set_member("workers", loader.load("workers", try_relative_path=False))
    return coordq


def find(path: str) -> Any:
    """Returns the definition that a dotted path leads to, or None if it is not coordq's."""
    if not path.startswith("coordq."):
        return None
    with suppress(KeyError, griffe.AliasResolutionError):
        found = package()[path.removeprefix("coordq.")]
        return found.final_target if found.is_alias else found
    return None


def definitions_in(annotation: Any) -> Iterator[Any]:
    """Yields the definitions of coordq that a type hint names."""
    if isinstance(annotation, griffe.Expr):
        for part in annotation.iterate(flat=True):
            if isinstance(part, griffe.ExprName) and (found := find(part.canonical_path)):
                yield found


def own_members(kind: Any) -> dict[str, Any]:
    """Returns the public members that a class defines, in the order of the source."""

    def is_public(name: str, member: Any) -> bool:
        if kind.name in ONLY_MEMBERS:
            return name in ONLY_MEMBERS[kind.name]
        if name.startswith("__"):
            return bool(SPECIAL_METHODS.fullmatch(name) and member.docstring)
        return not member.is_alias and not HIDDEN_MEMBER.match(name)

    return {name: member for name, member in kind.members.items() if is_public(name, member)}


def all_members(kind: Any) -> dict[str, Any]:
    """Returns the public members of a class with those that it inherits from coordq's classes."""
    members = own_members(kind)
    for base in kind.mro():
        for name, member in own_members(base).items():
            if name not in members or (member.docstring and not members[name].docstring):
                members[name] = member
    return members


def type_of(value: Any) -> Any:
    """Returns the hint of an attribute, or else the class whose instance is assigned to it."""
    if hint := getattr(value, "annotation", None):
        return hint
    assigned = getattr(value, "value", None)
    if not isinstance(assigned, griffe.ExprCall):
        return None
    called = find(assigned.function.canonical_path)
    return assigned.function if called and called.name in NESTED_APIS else None


def result_types(definition: Any) -> Iterator[Any]:
    """Yields the classes that a function returns, or that the members of a class have or return."""
    members = all_members(definition).values() if definition.is_class else [definition]
    for member in members:
        if member.is_function:
            hints = [one.returns for one in (member, *(member.overloads or ()))]
        else:
            hints = [type_of(member)]
        for hint in hints:
            yield from (found for found in definitions_in(hint) if found.is_class)


def sync_name(name: str) -> str:
    """Returns the name of the sync form of a class or function, or the name itself."""
    return re.sub(r"^Async|_async$|^a(?=run_)", "", name)


def exported_pages() -> dict[str, APIPage]:
    """Returns the pages with the names of `coordq`. An async form follows its sync form."""
    pages = {page: APIPage(title) for page, (title, _) in EXPORTED_PAGES.items()}
    names = [name for name, member in package().members.items() if member.is_alias]
    for name in sorted(names, key=lambda name: (sync_name(name), name != sync_name(name))):
        definition = find(f"coordq.{name}")
        if definition and name != "CoordqError":
            fitting = (
                page
                for page, (_, modules) in EXPORTED_PAGES.items()
                if definition.path.startswith(modules)
            )
            pages[next(fitting, "client")].entries.append(
                PublicName(name, definition, f"coordq.{name}")
            )
    return pages


def client_pages() -> dict[str, APIPage]:
    """Returns a page for each `client.<api>`."""
    pages = {}
    for name, path in features.CLIENT_ATTRIBUTES.items():
        parent, _, rest = path.rpartition(".")
        api = find(f"{parent}._sync.{rest.replace(':Async', '.')}")
        pages[name] = APIPage(f"client.{name}", [PublicName(f"client.{name}", api)])
    return pages


def module_entries(path: str, names: str) -> Iterator[PublicName]:
    """Yields a module, and then its public names."""
    module = find(path)
    yield PublicName(path, module, path)
    errors = [name for name in module.classes if path == "coordq.errors" and name[0].isupper()]
    for name in names.split() or module.exports or errors:
        yield PublicName(name, find(f"{path}.{name}"), f"{path}.{name}")


def module_pages() -> dict[str, APIPage]:
    """Returns the pages whose names are imported from other modules than `coordq`."""
    pages = {}
    for page, (title, modules) in MODULE_PAGES.items():
        pages[page] = APIPage(title)
        for module, names in modules.items():
            pages[page].entries.extend(module_entries(f"coordq.{module}", names))
    return pages


@functools.cache
def api_pages() -> dict[str, APIPage]:
    """Returns all pages. A class that is returned but not exported is on the first that uses it."""
    pages = client_pages() | exported_pages() | module_pages()
    shown = {entry.definition.path for page in pages.values() for entry in page.entries}
    for page in pages.values():
        for entry in page.entries:  # The loop also visits the entries that it appends.
            for kind in result_types(entry.definition):
                is_left_out = kind.name in INTERNAL_CLASSES or kind.name.startswith(("Async", "_"))
                if kind.path not in shown and not is_left_out:
                    shown.add(kind.path)
                    page.entries.append(PublicName(NESTED_APIS.get(kind.name, kind.name), kind))
    return pages

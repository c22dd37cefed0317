"""Writes the pages of the Python API from signatures and Google docstrings.

A heading is the plain name, such as `Context.step`, so that its anchor can be guessed. The text of
an inherited member or of an async form appears only once.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import griffe

from coordq.work.tasks.options.table import OPTIONS
from generators.markdown import escaped, fenced, item, joined, listed, prose, slug
from generators.public_names import (
    APIPage,
    PublicName,
    all_members,
    api_pages,
    definitions_in,
    find,
    sync_name,
    type_of,
)

LINE_MAX: Final = 88
CONSTRUCTED: Final = frozenset({"Backoff", "Quorum", "Reject", "Retry", "Snooze"})
"""Classes that applications create, besides those whose docstring describes their arguments."""
SECTION_TITLES: Final = {
    "parameters": "Arguments",
    "other parameters": "Keyword arguments",
    "attributes": "Attributes",
    "raises": "Raises",
}
ASYNC_CLIENT: Final = "The async client has the same methods, with `await`."
INDEX_INTRODUCTION: Final = """\
These pages are generated from the docstrings. Import a name from `coordq`, unless it is listed
after another module. Some classes cannot be imported, since you only get them from methods.
[The client](../client.md) explains how to connect."""


# -- links ---------------------------------------------------------------------------------------


class SectionPlace(NamedTuple):
    """The section that describes a definition."""

    entry: PublicName
    link: str


def heading_of(entry: PublicName, page: APIPage) -> str:
    """Returns the heading of an entry, which must give it an anchor of its own.

    A name that an earlier module of the page also has gets its module, as in `http.create_app`. And
    `JobStatus` must not take the anchor of `Job.status`.
    """
    if entry is not next(other for other in page.entries if other.name == entry.name):
        return ".".join(entry.path.split(".")[-2:])
    methods = {
        slug(f"{other.name}.{name}")
        for other in page.entries
        if other.definition.is_class and entry.name.startswith(other.name)
        for name, member in all_members(other.definition).items()
        if has_heading(member)
    }
    return f"{entry.name} (class)" if slug(entry.name) in methods else entry.name


@functools.cache
def places() -> dict[str, SectionPlace]:
    """Maps the path of each definition to its first section."""
    found: dict[str, SectionPlace] = {}
    for file, page in api_pages().items():
        for entry in page.entries:
            link = f"{file}.md#{slug(heading_of(entry, page))}"
            found.setdefault(entry.definition.path, SectionPlace(entry, link))
    return found


def link_to(definition: Any) -> str:
    """Returns a link to the section of a definition."""
    entry, link = places()[definition.path]
    return f"[`{entry.name}`]({link})"


def linked_type(hint: Any) -> str:
    """Returns a type hint as a link to the first class in it that has a section, if any has."""
    paths = [found.path for found in definitions_in(hint) if found.path in places()]
    return f"[`{source_of(hint)}`]({places()[paths[0]].link})" if paths else ""


# -- signatures ----------------------------------------------------------------------------------


def is_literal(text: str) -> bool:
    """Returns whether an expression is a plain value, a product of numbers or a `Literal`."""
    try:
        ast.literal_eval(text)
    except ValueError, SyntaxError:
        return text.startswith("Literal[") or bool(re.fullmatch(r"[\d.* ]+", text))
    return len(text) <= LINE_MAX


def source_of(expression: Any) -> str:
    """Returns a hint or a default, with the values in place of the names of constants."""
    if not isinstance(expression, griffe.Expr):
        return str(expression)
    words: list[str] = []
    for part in expression.iterate(flat=True):
        found = find(part.canonical_path) if isinstance(part, griffe.ExprName) else None
        value = str(getattr(found, "value", None) or "") if found and found.parent.is_module else ""
        is_whole_name = words[-1:] != ["."]
        words.append(value if is_whole_name and is_literal(value) else str(part))
    return "".join(words).replace("builtins.", "")


def parameters_of(function: Any) -> Iterator[str]:
    """Yields the parameters as they are declared, with `/` and `*`, but without `self`."""
    kinds = griffe.ParameterKind
    prefixes = {kinds.var_positional: "*", kinds.var_keyword: "**"}
    previous = None
    for parameter in function.parameters:
        if parameter.name in {"self", "cls"}:
            continue
        kind = parameter.kind
        if previous is kinds.positional_only and kind is not previous:
            yield "/"
        if kind is kinds.keyword_only and previous not in {kind, kinds.var_positional}:
            yield "*"
        text = prefixes.get(kind, "") + parameter.name
        if parameter.annotation:
            text += f": {source_of(parameter.annotation)}"
        if parameter.default is not None and kind not in prefixes:
            text += f" = {source_of(parameter.default)}"
        yield text
        previous = kind
    if previous is kinds.positional_only:
        yield "/"


def typed_form(function: Any) -> Any:
    """Returns the first overload that has all parameters, since its hints are more exact."""
    names = [parameter.name for parameter in function.parameters]
    for overload in function.overloads or ():
        if [parameter.name for parameter in overload.parameters] == names:
            return overload
    return function


def signature(name: str, function: Any) -> str:
    """Returns a block with the call of a function. It begins with `await` if it needs that."""
    form = typed_form(function)
    result = source_of(form.returns) if form.returns and function.name != "__init__" else ""
    awaited = re.fullmatch(r"Coroutine\[Any, Any, (.*)\]", result)
    is_coroutine = "async" in function.labels and not result.startswith("AsyncIterator")
    start = f"await {name}(" if awaited or is_coroutine else f"{name}("
    result = awaited[1] if awaited else result
    end = f") -> {result}" if result else ")"
    parameters = list(parameters_of(form))
    line = start + ", ".join(parameters) + end
    if len(line) > LINE_MAX:
        line = "\n".join([start, *(f"    {parameter}," for parameter in parameters), end])
    return fenced(line, "python")


# -- docstrings ----------------------------------------------------------------------------------


def docstring(definition: Any) -> str:
    """Returns a whole docstring as Markdown."""
    if not definition.docstring:
        return ""
    sections = griffe.parse_google(
        definition.docstring, returns_multiple_items=False, warnings=False
    )
    return joined(map(docstring_section, sections))


def docstring_section(section: Any) -> str:
    """Returns one part of a docstring, such as its text or its `Args:`."""
    kind = section.kind.value
    if kind == "text":
        return prose(section.value)
    if kind == "admonition":  # griffe takes any line with a colon above indented lines for one.
        return joined([f"{escaped(section.title)}:", fenced(section.value.description)])
    if kind in {"returns", "yields"}:
        (result,) = section.value
        name = f"{result.name}: " if result.name else ""
        return f"**{kind.title()}:** {prose(name + result.description)}"
    items = (item(term_of(one, kind), prose(one.description)) for one in section.value)
    return joined([f"**{SECTION_TITLES[kind]}:**", listed(items)])


def term_of(described: Any, kind: str) -> str:
    """Returns the name of an argument, or a link to an error class."""
    if kind == "other parameters" and described.annotation:  # The signature lacks these.
        return f"`{described.name}` (`{described.annotation}`)"
    if kind != "raises":
        return f"`{described.name}`"
    error = find(f"coordq.errors.{described.annotation}")
    return link_to(error) if error else f"`{described.annotation}`"


# -- sections ------------------------------------------------------------------------------------


def has_heading(member: Any) -> bool:
    """Returns whether a member is a method or a property. Fields are items of a list."""
    return bool(member.is_function or "property" in member.labels)


def function_parts(name: str, function: Any) -> list[str]:
    """Returns the signature and the text of a function, and a link to what it returns."""
    result = linked_type(typed_form(function).returns)
    return [signature(name, function), docstring(function), result and f"Return type: {result}."]


def value_parts(value: Any) -> list[str]:
    """Returns the type and the text of a property or a constant."""
    hint = getattr(value, "annotation", None)
    shown = hint and (linked_type(hint) or f"`{source_of(hint)}`")
    return [
        docstring(value),
        f"Type: {shown}." if hint and not str(hint).startswith("Final") else "",
    ]


def default_of(name: str, member: Any) -> str:
    """Returns the default of a field or the value of a class's constant, or an empty string."""
    constructor = member.parent.members.get("__init__")
    if "dataclass" in member.parent.labels and constructor and name in constructor.parameters:
        value = constructor.parameters[name].default
    else:
        value = member.value if "class-attribute" in member.labels else None
    return "" if value is None else source_of(value)


def field_item(name: str, member: Any) -> str:
    """Returns a field with its type, its default and its text."""
    if member.parent.name.endswith("Dict") and name in OPTIONS:
        return f"- [`{name}`](../task-options.md#{name})"
    hint = type_of(member)
    facts = [linked_type(hint) or f"`{source_of(hint)}`"] if hint else []
    if is_literal(value := default_of(name, member)):
        facts.append(f"default `{value}`" if hint else f"`{value}`")
    term = f"`{name}` ({', '.join(facts)})" if facts else f"`{name}`"
    return item(term, docstring(member))


def shown_members(kind: Any) -> dict[str, Any]:
    """Returns the members of a class, except those that the section of another class has."""
    elsewhere = [base for base in kind.mro() if base.path in places()]
    if sync := sync_form(kind):
        elsewhere.append(sync)
    texts = {
        (name, member.docstring and member.docstring.value)
        for other in elsewhere
        for name, member in all_members(other).items()
    }
    members = all_members(kind)
    if kind.name.endswith("Dict"):
        return members
    return {
        name: member
        for name, member in members.items()
        if (name, member.docstring and member.docstring.value) not in texts
    }


def sync_form(definition: Any) -> Any:
    """Returns the sync class of an async class, or None for any other definition."""
    is_async_class = definition.is_class and definition.name.startswith("Async")
    return find(f"coordq.{sync_name(definition.name)}") if is_async_class else None


def constructor_parts(name: str, kind: Any) -> list[str]:
    """Returns the signature and the text of the constructor, if applications call it."""
    constructor = kind.members.get("__init__")
    if constructor is None or name.startswith("client."):
        return []
    has_arguments = any(
        "Args:" in one.docstring.value for one in (kind, constructor) if one.docstring
    )
    is_called = has_arguments or kind.name in CONSTRUCTED
    return [signature(name, constructor), docstring(constructor)] if is_called else []


def class_parts(name: str, kind: Any, level: int) -> Iterator[str]:
    """Yields the text of a class, its fields, and a section for each method and property."""
    if sync := sync_form(kind):
        yield f"The async form of {link_to(sync)}. It has the same methods, with `await`."
        if "._sync." in sync.path:  # It is generated from this class, with the same texts.
            return
    yield from constructor_parts(name, kind)
    yield docstring(kind)
    bases = [base for base in kind.resolved_bases if base.path in places()]
    for base in bases:
        yield f"It extends {link_to(base)}{'' if is_error(base) else ', and has its members too'}."
    members = shown_members(kind)
    if fields := [field_item(key, one) for key, one in members.items() if not has_heading(one)]:
        yield "**Keys:**" if kind.name.endswith("Dict") else "**Attributes:**"
        yield listed(fields)
    for key, member in members.items():
        if has_heading(member):
            path = f"{name}.{key}"
            yield f"{'#' * (level + 1)} {f'`{path}`' if key.startswith('__') else path}"
            yield from function_parts(path, member) if member.is_function else value_parts(member)


def is_error(kind: Any) -> bool:
    """Returns whether a class is one of coordq's errors."""
    return bool(kind.module.path == "coordq.errors")


def entry_parts(entry: PublicName, page: APIPage, level: int) -> Iterator[str]:
    """Yields the section of a name."""
    definition = entry.definition
    yield f"{'#' * level} {heading_of(entry, page)}"
    if entry.name.startswith("client."):
        yield ASYNC_CLIENT
    if definition.is_module:
        yield docstring(definition)
    elif places()[definition.path].entry is not entry:
        yield f"This is {link_to(definition)}."
    elif definition.is_class:
        yield from class_parts(entry.name, definition, level)
    elif definition.is_function:
        yield from function_parts(entry.name, definition)
    else:
        yield from value_parts(definition)
        if definition.name[0].isupper() and not definition.name.isupper():
            yield f"It is an alias of `{source_of(definition.value)}`."


def page_text(file: str, page: APIPage) -> str:
    """Returns a page. If it has several modules, their names are one level below them."""
    has_modules = sum(entry.definition.is_module for entry in page.entries) > 1
    parts = [] if page.entries[0].name == page.title else [f"# {page.title}"]
    for entry in page.entries:
        if entry.name == page.title:
            level = 1
        else:
            level = 3 if has_modules and not entry.definition.is_module else 2
        parts.extend(entry_parts(entry, page, level))
    return joined(parts).replace(f"]({file}.md#", "](#") + "\n"


def index_text() -> str:
    """Returns the page that lists the names on each page, and those of the client last."""
    items: dict[str, list[str]] = {"Classes and functions": [], "The parts of the client": []}
    for file, page in api_pages().items():
        names = dict.fromkeys(
            f"`{entry.name}`"
            for entry in page.entries
            if entry.name != page.title and not entry.name.startswith("Async")
        )
        is_of_client = page.title.startswith("client.")
        part = "The parts of the client" if is_of_client else "Classes and functions"
        items[part].append(item(f"[{page.title}]({file}.md)", ", ".join(names)))
    sections = (f"## {part}\n\n{listed(links)}" for part, links in items.items())
    return joined(["# The Python API", INDEX_INTRODUCTION, *sections]) + "\n"


def pages() -> dict[str, str]:
    """Returns the text of each page, by the name of its file."""
    texts = {file: page_text(file, page) for file, page in api_pages().items()}
    return {"README": index_text(), **texts}

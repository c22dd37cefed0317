"""Writes the pages in docs/reference that come entirely from the code."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from coordq.interfaces.mcp.runner import TOOLS
from generators import api_reference, command_reference, fleet_file_reference
from generators.docs import DOCS, GENERATED_NOTE
from generators.markdown import escaped, item, joined, listed

REFERENCE: Final = DOCS / "reference"
TOOLS_INTRODUCTION: Final = """\
These are the tools of [the MCP server](../teams/mcp.md), with the descriptions that it gives to
models. [`coordq mcp`](commands/mcp.md) has the options of the server."""


def mcp_tools() -> str:
    """Returns the page with each tool of the MCP server and its arguments."""
    parts = ["# MCP tools", TOOLS_INTRODUCTION]
    for name, tool in TOOLS.items():
        arguments = []
        for argument, schema in tool.schema["properties"].items():
            if argument in tool.schema.get("required", ()):
                note = " (required)"
            else:
                note = f" (default `{schema['default']}`)" if schema.get("default") else ""
            arguments.append(item(f"`{argument}`{note}", escaped(schema.get("description", ""))))
        parts += [f"## {name}", escaped(tool.description), listed(arguments)]
    return joined(parts) + "\n"


def generate() -> dict[Path, str | None]:
    """Returns the text of each page, or None for a page whose subject no longer exists."""
    pages = {"fleet-file": fleet_file_reference.page(), "mcp-tools": mcp_tools()}
    files: dict[Path, str | None] = {}
    for folder, texts in {
        "api": api_reference.pages(),
        "commands": command_reference.pages(),
    }.items():
        files |= dict.fromkeys((REFERENCE / folder).glob("*.md"))
        pages |= {f"{folder}/{name}": text for name, text in texts.items()}
    return files | {
        REFERENCE / f"{name}.md": f"{text}\n{GENERATED_NOTE}\n" for name, text in pages.items()
    }

#!/usr/bin/env python3
"""Writes the tables at the end of lua/README.md from coordq/engine/codes.py."""

from __future__ import annotations

import argparse
import ast
import sys
from itertools import pairwise
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
README: Final = ROOT / "lua/README.md"
MARKER: Final = "<!-- scripts/generate_lua_codes.py writes the rest of this page. -->\n"


def table_of(group: ast.ClassDef) -> str:
    """Returns the section for one class: a row for each code, with the docstring below it."""
    lines = [f"### {group.name}", "", ast.get_docstring(group) or "", ""]
    lines += ["| Name | Code | Meaning |", "|---|---|---|"]
    for statement, following in pairwise([*group.body, None]):
        if not isinstance(statement, ast.AnnAssign) or statement.value is None:
            continue
        name = ast.unparse(statement.target)
        if not isinstance(following, ast.Expr):
            sys.exit(f"{group.name}.{name} needs a docstring.")
        code = ast.literal_eval(statement.value)
        shown = f"`{code}`" if code else "empty"
        meaning = " ".join(ast.literal_eval(following.value).split())
        lines.append(f"| `{name}` | {shown} | {meaning} |")
    return "\n" + "\n".join(lines) + "\n"


def main() -> None:
    """Writes the page, or exits with an error if it is out of date."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only compare")
    only_check = parser.parse_args().check

    module = ast.parse((ROOT / "coordq/engine/codes.py").read_text())
    tables = [table_of(group) for group in module.body if isinstance(group, ast.ClassDef)]
    current = README.read_text()
    wanted = current.partition(MARKER)[0] + MARKER + "".join(tables)
    if not only_check:
        README.write_text(wanted)
    elif current != wanted:
        sys.exit("lua/README.md is out of date. Run scripts/generate_lua_codes.py.")


if __name__ == "__main__":
    main()

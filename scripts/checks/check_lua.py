#!/usr/bin/env python3
"""Runs luacheck on each Lua file, with its imports declared as local variables.

So a name that a file uses without importing it is reported, and so is an unused import.
scripts/install/lua-tools has luacheck.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from coordq.engine import codes, scripts

OPTIONS: Final = (
    *("--std", "lua51"),
    *("--read-globals", "KEYS", "ARGV", "redis", "cjson", "ARG", "ARG_INDEX", "is_loaded"),
    *filter(str.isupper, vars(codes)),
    *("--max-cyclomatic-complexity", "15"),
    *("--ignore", "6.."),  # StyLua decides about white space
    *("--formatter", "plain", "--codes", "--no-config"),
)


def with_locals(text: str) -> str:
    """Returns a file with a declaration in place of each import, so that line numbers stay."""
    text = re.sub(r"(?m)^--- @import (.+) from \S+$", r"local \1 = ...", text)
    return re.sub(r"(?m)^--- @import \S+ as (\w+)$", r"local \1 = ...", text)


def main() -> int:
    """Prints the warnings. Returns 1 if there are any."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    program = shutil.which("luacheck") or Path(sys.executable).with_name("luacheck")
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(str(scripts.lua_root()), Path(folder, "lua"))
        for path in copy.rglob("*.lua"):
            path.write_text(with_locals(path.read_text()))
        done = subprocess.run([program, "lua", *OPTIONS], cwd=folder, check=False)
    return int(done.returncode != 0)


if __name__ == "__main__":
    sys.exit(main())

"""The package has no way to a terminal but those that escape what others wrote."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "coordq"
UNESCAPED = re.compile(
    r"print|input|pprint\.pp(rint)?|traceback\.print_\w+|logging\.(StreamHandler|basicConfig)"
    r"|click\.(echo\w*|secho|confirm|prompt|get_\w+_stream)"
    r"|rich\.(print\w*|get_console|console\.Console|(text|markup|markdown|control|prompt)\..*)"
)
STREAM = re.compile(r"sys\._*std(out|err)_*")
STREAM_USES = re.compile(r"\.(isatty|flush|encoding|fileno|reconfigure)$|^write_(lines|text)\(")
ALLOWED = {
    "interfaces/cli/work/check_replay.py": {"sys.stderr"},  # for what handlers print
    "interfaces/cli/work/rehearse.py": {"click.confirm", "click.prompt"},  # with escaped questions
    "interfaces/cli/views/console.py": {"rich.text.Text.assemble"},
    "interfaces/cli/shared_options.py": {"click.confirm"},  # with an escaped question
    "work/worker/child/containment/process_exit.py": {
        "sys.stdout",
        "sys.stderr",
    },  # only flushed
    "work/process/process_group.py": {"open"},  # only to give the terminal up
    "work/process/logs.py": {"sys.stderr", "sys.stdout"},  # for write_lines, and for buffering
    "engine/embedded/watchdog.py": {"sys.stderr"},  # its stderr is the server's log file
}


def full_names(tree: ast.AST) -> dict[ast.AST, str]:
    """The dotted name of each name and attribute, with imports resolved."""
    imported = {
        alias.asname or alias.name: f"{getattr(node, 'module', '')}.{alias.name}".lstrip(".")
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }
    names: dict[ast.AST, str] = {}
    for node in reversed(list(ast.walk(tree))):
        if isinstance(node, ast.Name):
            names[node] = imported.get(node.id, node.id)
        elif isinstance(node, ast.Attribute):
            names[node] = f"{names.get(node.value, '?')}.{node.attr}"
    return names


def unescaped_output(source: str) -> set[str]:
    """The names by which a module writes to a terminal without escaping."""
    tree = ast.parse(source)
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    found = set()
    for node, name in full_names(tree).items():
        use = parents[node]
        if STREAM.fullmatch(name):
            use = parents[use] if isinstance(use, ast.IfExp | ast.BoolOp) else use
            if not STREAM_USES.search(ast.unparse(use)):
                found.add(name)
        elif isinstance(use, ast.Call) and use.func is node and writes(name, use):
            found.add(name)
    return found


def writes(name: str, call: ast.Call) -> bool:
    if name in {"rich.live.Live", "rich.progress.Progress", "rich.status.Status"}:
        return all(one.arg != "console" for one in call.keywords)
    if name in {"os.write", "os.fdopen", "open"}:
        return bool(re.match(r"[12]$|sys\.|'/dev/(tty|std)", ast.unparse(call.args[0])))
    return bool(UNESCAPED.fullmatch(name))


def test_all_output_is_escaped() -> None:
    """Use `print_text` or `write_lines`; for rich, `styled` and `EscapingConsole`."""
    found = {
        str(path.relative_to(PACKAGE)): names
        for path in PACKAGE.rglob("*.py")
        if (names := unescaped_output(path.read_text()))
    }

    assert found == ALLOWED


@pytest.mark.parametrize(
    "source",
    [
        "print(name)",
        "from click import echo as say; say(name)",
        "sys.stderr.buffer.write(name)",
        "json.dump(name, sys.stdout)",
        "os.write(2, name)",
        "from rich.console import Console; Console().print(name)",
        "from rich.text import Text; Text.from_markup(name)",
        "from rich import live; live.Live(name)",
    ],
)
def test_another_way_is_found(source: str) -> None:
    """The check itself."""
    assert unescaped_output(source)

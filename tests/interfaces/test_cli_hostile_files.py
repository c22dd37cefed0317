"""A file that is too large, too deep or malformed is refused without a traceback."""

import json
import re
from pathlib import Path

import pytest
import yaml

import coordq
from coordq.base import file_reader
from tests.fixtures.commands import Shell

FILES = {
    "aliases.yaml": ("a: &a [x, x]\nb: [*a, *a]", "line 2: aliases"),
    "cycle.yaml": ("a: &a {<<: *a}", "aliases"),
    "brackets.yaml": ("[\n" * 500_000, "levels deep"),
    "blocks.yaml": ("- " * 500_000, "levels deep"),
    "keys.yaml": ("? " * 500_000, "levels deep"),
    "base60.yaml": ("a: 1" + ":1" * 500_000 + "\na: 1", "twice"),
    "tag.yaml": ("a: !!timestamp x", "the tag"),
    "two.yaml": ("a: 1\n---\na: 2", "second document"),
    "brackets.json": ("[" * 500_000, "levels deep"),
    "closed.json": ("[" * 200 + "]" * 200, "levels deep"),
    "key.toml": ("a." * 100_000 + "a = 1", "levels deep"),
    "table.toml": ("[" + '\'=\' . "#\\"".' * 30_000 + "a]", "levels deep"),
    "after_string.toml": ('a = {b = """\n#"""", ' + "a." * 400_000 + "a = 1}", "levels deep"),
    "brackets.toml": ("a = " + "[" * 500_000, "levels deep"),
    "number.toml": ("a = 0x" + "f" * 10_000, "digits"),
}
BY_FORMAT = {
    ".yaml": ["flow run {}", "fleet topology set --file {}"],
    ".json": ["flow run {}"],
    ".toml": ["fleet up {}"],
}
PAYLOADS = [
    "enqueue a --file {}",
    "enqueue a --args @{}",
    "enqueue a b:=@{}",
    "bus publish a --file {}",
    "bus publish a --body @{}",
]


def error_of(shell: Shell, command: str, path: Path) -> str:
    result = shell(*(word.format(path) for word in command.split()))
    assert result.exit_code == 2, (command, result.stderr)
    return " ".join(result.stderr.split())


@pytest.mark.integration
@pytest.mark.parametrize("name", FILES)
def test_hostile_files_are_refused(shell: Shell, tmp_path: Path, name: str) -> None:
    """By every command that reads the format, with the same reason."""
    text, reason = FILES[name]
    path = tmp_path / f"file{Path(name).suffix}"
    path.write_text(text)

    for command in BY_FORMAT[path.suffix]:
        assert reason in error_of(shell, command, path)


@pytest.mark.parametrize("command", [*PAYLOADS, *BY_FORMAT[".yaml"], *BY_FORMAT[".toml"]])
def test_a_file_without_an_end_is_refused(shell: Shell, command: str) -> None:
    """A file in a repository may be a link to it."""
    assert "characters allowed" in error_of(shell, command, Path("/dev/zero"))


@pytest.mark.parametrize("command", PAYLOADS)
def test_deep_payloads_are_refused(shell: Shell, tmp_path: Path, command: str) -> None:
    """A RecursionError is not a ValueError."""
    (tmp_path / "a").write_text("[" * 500_000)

    assert "JSON" in error_of(shell, command, tmp_path / "a")


def test_parameters_cannot_multiply_a_flow(shell: Shell, tmp_path: Path) -> None:
    """They repeat text as aliases do. The file alone is within the limit."""
    tasks = {"t": {"args": {"text": "${x}" * 27_000}}}
    flow = {"name": "a", "parameters": {"x": "x" * 1000}, "tasks": tasks}
    (tmp_path / "a.json").write_text(json.dumps(flow))

    assert "with its parameters" in error_of(shell, "flow run {}", tmp_path / "a.json")


def test_an_input_of_many_dots_is_refused(shell: Shell, tmp_path: Path) -> None:
    """The key of a task might end at each of them."""
    tasks = {"a": {}, "b": {"inputs": {"x": "a" + ".b" * 200_000}}}
    (tmp_path / "a.json").write_text(json.dumps({"name": "a", "tasks": tasks}))

    assert "100 dots" in error_of(shell, "flow run {}", tmp_path / "a.json")


@pytest.mark.parametrize("parser", ["libyaml", "python"])
def test_plain_yaml_is_read_as_by_pyyaml(monkeypatch: pytest.MonkeyPatch, parser: str) -> None:
    """Some builds of PyYAML have no libyaml."""
    if parser == "python":
        monkeypatch.delattr(yaml, "CSafeLoader", raising=False)
    text = "---\na: [1, -2.5e+3, .inf, 0x1f, '1', !!str 2, 1.2.3, ~, true, '', {}]\nb:\nc: |-\n 1"

    assert file_reader.as_value(file_reader.parse(text, ".yaml")) == yaml.safe_load(text)


@pytest.mark.integration
def test_there_is_no_other_reader() -> None:
    """A new command gets the limits without knowing them."""
    parser = re.compile(r"(import|from) (yaml|tomllib)\b|json\.load\(")
    sources = Path(coordq.__file__).parent.rglob("*.py")

    assert [one.name for one in sources if parser.search(one.read_text())] == ["file_reader.py"]

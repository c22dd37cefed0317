"""Every command reads a file in the same way, whichever program has saved it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coordq import Client
from coordq.coordination.gossip.keyring import new_key, read_keyring
from coordq.interfaces.policy.tokens import _read_file
from tests.fixtures.commands import Shell

# In UTF-16, the last character contains the byte of a line feed.
TEXTS = ["first", "pay 5 € now", "上"]
ENCODINGS = pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
LINE_COMMANDS = [
    "enqueue note --skip-invalid --file",
    "bus publish notes --file",
    "memory import",
]


def saved(folder: Path, text: str, encoding: str) -> Path:
    path = folder / "file"
    path.write_text(text, encoding=encoding, newline="")
    return path


def json_lines(key: str) -> str:
    return "".join(json.dumps({key: text}, ensure_ascii=False) + "\r\n\r\n" for text in TEXTS)


def enqueued(client: Client) -> list[str]:
    tasks = [client.tasks.get(task.id) for task in client.tasks.list(state="ready")]
    return sorted((task.args or {})["text"] for task in tasks)


@ENCODINGS
def test_json_lines_are_read_whole(
    shell: Shell, client: Client, tmp_path: Path, encoding: str
) -> None:
    path = saved(tmp_path, json_lines("text"), encoding)
    shell("enqueue", "note", "--skip-invalid", "--file", str(path))
    assert enqueued(client) == TEXTS

    with client.bus.subscribe("notes", group="readers") as notes:
        shell("bus", "publish", "notes", "--file", str(path))
        deliveries = [notes.receive(timeout=30) for _ in TEXTS]
    assert [one and one.body["text"] for one in deliveries] == TEXTS

    shell("memory", "import", str(saved(tmp_path, json_lines("content"), encoding)))
    assert sorted(entry.content for entry in client.memory.list().entries) == TEXTS


@ENCODINGS
def test_arguments_are_read_from_files(
    shell: Shell, client: Client, tmp_path: Path, encoding: str
) -> None:
    shell("enqueue", "note", f"text=@{saved(tmp_path, '5 €' + chr(13), encoding)}")
    shell("enqueue", "note", "--args", f"@{saved(tmp_path, json.dumps({'text': '6'}), encoding)}")

    assert enqueued(client) == ["5 €\r", "6"]


@ENCODINGS
def test_tokens_and_keys_are_read_from_files(tmp_path: Path, encoding: str) -> None:
    callers, problems = _read_file(saved(tmp_path, f"ada write {'a' * 32}\r\n", encoding))
    assert ([caller.name for caller in callers.values()], problems) == (["ada"], [])

    key = new_key()
    assert read_keyring(saved(tmp_path, f"{key}\r\n", encoding)).current == key


@pytest.mark.parametrize("command", LINE_COMMANDS)
@pytest.mark.parametrize(
    ("text", "encoding", "cause"),
    [
        ('{"content": "café"}', "cp1252", "it is not UTF-8 text"),
        ("name,city\nAda,London\n", "utf-8", "it looks like CSV"),
        ('\n[\n{"content": "a"},\n{"content": "b"}\n]', "utf-8-sig", "it is a JSON array"),
        ('[{"content": "a"}, {"content": "b"}]\n', "utf-8", "it is a JSON array"),
        ('{\n"items": [\n{"content": "a"}\n]\n}', "utf-8", "it is indented JSON"),
    ],
    ids=["encoding", "csv", "array", "array on one line", "indented"],
)
def test_other_formats_are_named(
    shell: Shell, tmp_path: Path, *, command: str, text: str, encoding: str, cause: str
) -> None:
    result = shell(*command.split(), str(saved(tmp_path, text, encoding)))

    assert result.exit_code == 2
    assert cause in " ".join(result.stderr.split())


def test_skipping_every_line_is_an_error(shell: Shell) -> None:
    result = shell("enqueue", "note", "--file", "-", "--skip-invalid", input="{oops\n")

    assert result.exit_code == 2
    assert "--skip-invalid" not in result.stderr

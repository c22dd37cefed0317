"""Tests of `coordq memory`."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from coordq import Client
from tests.fixtures.commands import Shell

UNKNOWN = "0" * 32


def words(line: str) -> list[str]:
    """The arguments of `coordq memory LINE`; a search loads no model."""
    embedder = ["--embedder", "none"] if line.startswith("search") else []
    return ["memory", *shlex.split(line), *embedder]


def found(shell: Shell, line: str) -> list[str]:
    return [entry["id"] for entry in shell.json(*words(f"search {line}"))]


def test_add_stores_every_option(shell: Shell, client: Client) -> None:
    """An importance of 0 is given too, though it is false."""
    line = """add - --type semantic --importance 0 -t a -t b --scope agent --me ada --ttl 1h
        --data '{"n": 1}' --memory-namespace shop"""

    entry = client.memory.get(shell(*words(line), input="Größe\n42\n").stdout.strip())

    assert (entry.content, entry.type, entry.importance) == ("Größe\n42", "semantic", 0)
    assert (entry.tags, entry.scope, entry.author) == (("a", "b"), "agent:ada", "ada")
    assert (entry.tier, entry.data, entry.namespace) == ("hot", {"n": 1}, "shop")


def test_the_commands_of_the_guide_run(shell: Shell) -> None:
    """People paste them."""
    guide = (Path(__file__).parents[2] / "docs/teams/memory.md").read_text()
    block = guide.split("## From a shell")[1].split("```")[1]

    for line in block.splitlines()[1:]:
        assert shell.json(*words(line.removeprefix("coordq memory "))), line


def test_a_scope_is_listed_exported_forgotten_and_imported(shell: Shell, client: Client) -> None:
    """Nothing is forgotten without confirmation, and an export has all namespaces."""
    old = client.memory.add("one\u2028\x1b[2J", scope="agent:eve")
    client.memory.supersede(old.id, "two")
    client.memory.using("shop").add("three")
    first = shell.json(*words("list --superseded --limit 1"))
    rest = shell.json(*words(f"list --superseded --cursor {first['next_cursor']}"))
    assert (len(first["entries"]), len(rest["entries"]), rest["next_cursor"]) == (1, 1, None)
    assert "--cursor" in shell(*words("list --superseded --limit 1")).stderr
    exported = shell(*words("export")).stdout

    assert shell(*words("forget --scope agent:eve")).exit_code == 2
    assert shell(*words(f"forget {old.id} --scope agent:eve --yes")).exit_code == 2
    assert shell.json(*words("forget --scope agent:eve --yes"))["count"] == 2
    assert shell(*words("import -"), input=exported).stdout == "2 imported, 1 known, 0 expired\n"
    assert shell(*words("export")).stdout == exported


def test_a_known_text_prints_the_same_id(shell: Shell) -> None:
    """A script that is run twice gets the same output, and a person is told."""
    first, again = shell.json(*words("add fact")), shell(*words("add fact"))

    assert first["created"]
    assert again.stdout.strip() == first["entry"]["id"]
    assert "already exists" in again.stderr


@pytest.mark.integration
def test_search_applies_every_filter(shell: Shell, client: Client) -> None:
    """An option that is ignored would show entries that were not asked for."""
    failed = client.memory.add("The deploy failed", importance=0.9, tags=["ops"]).id
    running = client.memory.add("A deploy is running", type="working").id
    team = client.memory.add("We deploy on Monday", scope="team:web").id

    assert found(shell, "failed deploy") == [failed, running]
    for only in ("-t ops", "--type episodic", "--min-importance 0.8", "--tier warm", "--limit 1"):
        assert found(shell, f"failed deploy {only}") == [failed]
    assert found(shell, "monday --team web") == found(shell, "--scope team:web") == [team]
    assert found(shell, "--memory-namespace other") == []
    assert "The deploy failed" in shell(*words("search deploy")).stdout


def test_show_explains_the_tier(shell: Shell, client: Client) -> None:
    """Looking at an entry is no use of it."""
    entry_id = client.memory.add("fact").id

    lines = shell(*words(f"show {entry_id}")).stdout.splitlines()
    shown = shell.json(*words(f"show {entry_id}"))

    assert (shown["content"], shown["uses"], shown["tier"]) == ("fact", 0, "warm")
    assert any(line.startswith("tier") for line in lines)


def test_forget_goes_on_after_a_missing_entry(shell: Shell, client: Client) -> None:
    """But a malformed id is refused before anything is removed."""
    known = client.memory.add("fact").id

    assert shell(*words(f"forget {known} 'no id'")).exit_code == 2
    result = shell(*words(f"forget {UNKNOWN} {known} {known} --json"))

    assert (result.exit_code, json.loads(result.stdout)) == (3, {"forgotten": [known]})
    assert found(shell, "") == []


def test_stats_count_entries(shell: Shell, client: Client) -> None:
    """The statistics are where a user finds scopes and namespaces."""
    client.memory.add("fact", scope="team:web")
    client.memory.using("shop").add("fact")

    stats = shell.json(*words("stats"))

    assert (stats["warm"], stats["scopes"]) == (1, {"team:web": 1})
    assert "default 1, shop 1" in shell(*words("stats")).stdout


def test_entries_cannot_control_the_terminal(shell: Shell, client: Client) -> None:
    """Agents remember what they read anywhere."""
    text = "evil\x1b]0;title\x07"
    added = client.memory.consensus(text, [{"agent": text, "agrees": True, "reason": text}], text)

    for line in ("search", f"show {added.id}"):
        output = shell(*words(line)).stdout
        assert "evil" in output
        assert not {"\x1b", "\x07"} & set(output)


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("add ''", "invalid-memory-entry", "content"),
        ("add x --importance nan", "invalid-option", "importance"),
        ("add x --type dream", "usage", "episodic"),
        ("add x --scope team", "invalid-option", "needs a name"),
        ("add x --data {", "invalid-memory-entry", "--data is not JSON"),
        ("add x --data @nowhere", "invalid-memory-entry", "nowhere"),
        ("add x --memory-namespace 'a b'", "invalid-name", "memory namespace"),
        ("search x --limit 0", "invalid-option", "limit"),
        (f"show {UNKNOWN}", "memory-entry-not-found", UNKNOWN),
    ],
)
def test_bad_input_stores_nothing(
    shell: Shell, client: Client, line: str, code: str, message: str
) -> None:
    """Scripts get a stable code, and people a reason."""
    error = json.loads(shell(*words(line), "--json").stderr)["error"]

    assert error["code"] == code
    assert message in error["message"]
    assert client.memory.namespaces() == {}


def test_an_entry_that_is_known_or_superseded_is_pointed_out(shell: Shell, client: Client) -> None:
    """Whoever adds an outdated fact again should learn what has replaced it."""
    old = shell.line("memory", "add", "port 80", "--ttl", "1h")
    assert "\nexpires\t" in shell("memory", "show", old).stdout
    assert shell("memory", "add", "port 80", "--json").stderr == ""
    new = client.memory.supersede(old, "port 443").id

    assert f"{new} supersedes it" in shell("memory", "add", "port 80").stderr
    assert shell("memory", "list").stderr == ""
    assert shell.line("memory", "forget", new) == f"forgot {new}"


def test_an_export_may_have_one_namespace(shell: Shell) -> None:
    """Sharing what one team knows must not give away the entries of the others."""
    shell.line("memory", "add", "here", "--memory-namespace", "one")
    shell.line("memory", "add", "there")
    assert '"here"' in shell.line("memory", "export", "--memory-namespace", "one")

"""Tests of `coordq memory`."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from coordq.client.client import Client
from tests.interfaces.conftest import Shell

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
    guide = (Path(__file__).parents[2] / "coordq/state/memory/README.md").read_text()
    block = guide.split("## From a shell")[1].split("```")[1]

    for line in block.splitlines()[1:]:
        assert shell.json(*words(line.removeprefix("coordq memory "))), line


def test_a_known_text_prints_the_same_id(shell: Shell) -> None:
    """A script that is run twice gets the same output, and a person is told."""
    first, again = shell.json(*words("add fact")), shell(*words("add fact"))

    assert first["created"]
    assert again.stdout.strip() == first["entry"]["id"]
    assert "known already" in again.stderr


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


def test_supersede_keeps_what_is_not_given(shell: Shell, client: Client) -> None:
    """The defaults of `add` must not overwrite the old entry's type and tags."""
    old = client.memory.add("The port is 80", "semantic", 0.8, ["net"]).id

    new = shell.json(*words(f"supersede {old} 'The port is 443'"))["entry"]

    assert (new["type"], new["importance"], new["tags"]) == ("semantic", 0.8, ["net"])
    assert found(shell, "port") == [new["id"]]
    assert new["id"] in shell(*words(f"show {old}")).stdout


def test_show_explains_the_tier(shell: Shell, client: Client) -> None:
    """Looking at an entry is no use of it, so it does not change the explanation."""
    entry_id = client.memory.add("fact").id

    lines = shell(*words(f"show {entry_id}")).stdout.splitlines()
    shown = shell.json(*words(f"show {entry_id}"))

    assert (shown["content"], shown["uses"], shown["explanation"]["tier"]) == ("fact", 0, "warm")
    assert any(line.startswith("why") for line in lines)


def test_adopting_a_cold_store_needs_confirmation(shell: Shell, tmp_path: Path) -> None:
    """It gives up the entries of the old one."""
    shell.environment["COORDQ_MEMORY_STORE"] = f"sqlite://{tmp_path}"

    assert "add --yes" in shell(*words("adopt-cold-store")).stderr
    assert str(tmp_path) in shell.json(*words("adopt-cold-store --yes"))["cold_store"]


def test_forget_goes_on_after_a_missing_entry(shell: Shell, client: Client) -> None:
    """But a malformed id is refused before anything is removed."""
    known = client.memory.add("fact").id

    assert shell(*words(f"forget {known} 'no id'")).exit_code == 2
    result = shell(*words(f"forget {UNKNOWN} {known} {known} --json"))

    assert (result.exit_code, json.loads(result.stdout)) == (3, {"forgotten": [known]})
    assert found(shell, "") == []


def test_trace_takes_a_number_or_a_list(shell: Shell, tmp_path: Path) -> None:
    """Not every agent keeps its drafts."""
    (tmp_path / "steps").write_text('["draft", {"score": 1}]')
    line = "trace t1 done --duration 1.5s --iterations"

    counted = shell.json(*words(f"{line} 3 --failure"))["entry"]["data"]
    listed = shell.json(*words(line), f"@{tmp_path / 'steps'}")["entry"]["data"]

    assert (counted["iteration_count"], counted["success"]) == (3, False)
    assert (listed["iterations"], listed["duration_ms"]) == (["draft", {"score": 1}], 1500)


def test_decisions_are_shown_with_their_dissent(shell: Shell) -> None:
    """The reason of a minority is what a later reader looks for."""
    shell.line(*words("consensus 'Use Postgres' --for ada --against 'bob=cost=2x' --rationale SQL"))
    shell.line(*words("""consensus 'Use Rust' --votes '{"for": 3, "against": 1}'"""))

    lines = shell(*words("search-consensus postgres")).stdout.splitlines()
    agreed = shell.json(*words("search-consensus --min-agreement 0.7"))

    assert lines[1:] == [
        "  1 for, 1 against",
        "  rationale: SQL",
        "  against  bob: cost=2x",
        "  for      ada",
    ]
    assert [(one["decision"], one["agreement"]) for one in agreed] == [("Use Rust", 0.75)]


def test_stats_and_embed_count_entries(shell: Shell, client: Client) -> None:
    """The statistics are where a user finds scopes and namespaces."""
    client.memory.add("fact", scope="team:web")
    client.memory.using("shop").add("fact")

    stats = shell.json(*words("stats"))

    assert (stats["warm"], stats["scopes"]) == (1, {"team:web": 1})
    assert "default 1, shop 1" in shell(*words("stats")).stdout
    assert shell.json(*words("embed --embedder lexical")) == {"embedded": 2}


def test_entries_cannot_control_the_terminal(shell: Shell, client: Client) -> None:
    """Agents remember what they read anywhere."""
    text = "evil\x1b]0;title\x07"
    added = client.memory.consensus(text, [{"agent": text, "agrees": True, "reason": text}], text)

    for line in ("search", "search-consensus", f"show {added.id}"):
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
        ("search-consensus --min-agreement 60", "invalid-option", "min_agreement"),
        (f"show {UNKNOWN}", "memory-entry-not-found", UNKNOWN),
        (f"supersede {UNKNOWN} x", "memory-entry-not-found", UNKNOWN),
        ("trace t x --duration 1s --iterations -1", "invalid-memory-entry", "their number"),
        ("consensus x", "usage", "Give the votes"),
        ("consensus x --for 3 --against 1", "usage", "Give counts with --votes"),
        ("consensus x --for ada --against ada", "invalid-memory-entry", "'ada' votes more"),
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


def test_embed_without_an_embedder_says_so(shell: Shell) -> None:
    """A bare 0 would look as if all entries had their vectors."""
    assert "coordq[semantic]" in shell(*words("embed --embedder none")).stderr
    assert not shell(*words("embed --embedder lexical")).stderr

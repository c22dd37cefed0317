"""Tests of `coordq fleet topology`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from coordq import Client
from coordq.fleet.topology.factory import make_topology
from coordq.interfaces.cli.views.topology import draw
from tests.fixtures.commands import Shell


def test_set_passes_all_options(shell: Shell, client: Client) -> None:
    """Each option reaches the topology."""
    words = (
        "a b c --link a=b --link b=c --report b=a --one-way --acyclic "
        "--non-members allow --reason 'a try' --expected-version 0"
    )

    said = shell("fleet", "topology", "set", "graph", *shlex.split(words))
    assert said.exit_code == 2, "b reports to a, and may not talk to it"
    said = shell("fleet", "topology", "set", "graph", *shlex.split(words.replace("b=a", "a=b")))

    assert said.stdout == "topology version 1: graph of 3, 2 links\n"
    seen = client.topology.get()
    assert seen.topology == make_topology(
        "graph", ["a", "b", "c"], links=[("a", "b"), ("b", "c")], reports=[("a", "b")],
        one_way=True, acyclic=True, non_members="allow",
    )  # fmt: skip
    assert seen.reason == "a try"


def test_set_an_adaptive_topology(shell: Shell, client: Client, tmp_path: Path) -> None:
    """Its limits have no options, so a file must be able to hold them."""
    file = tmp_path / "topology.yaml"
    file.write_text("kind: star\nmembers: [a, b]\nhub: a\nadapt: {star_max: 5, settle_s: 120}")
    shell.line("fleet", "topology", "set", "--file", str(file))

    topology = client.topology.get().topology
    assert topology is not None
    assert topology.adapt is not None
    assert (topology.adapt.star_max, topology.adapt.settle_s) == (5, 120)


def test_show_draws_the_topology(shell: Shell) -> None:
    """Above the drawing are its fields."""
    shell("fleet", "topology", "set", "tree", "a", "b", "c", "d", "--fanout", "2")

    said = shell("fleet", "topology", "show").stdout
    assert said.endswith("a\n├─ b\n│  └─ d\n└─ c\n")
    assert "topology\ttree of 4" in said
    assert shell.json("fleet", "topology", "show")["topology"]["kind"] == "tree"


@pytest.mark.parametrize(
    ("words", "drawing"),
    [
        ("mesh a b c", "─┬─ a  all talk to each other|─┼─ b|─┴─ c"),
        ("mesh a", "─── a"),
        ("star a b c", "a|├─ b|└─ c"),
        ("ring a b c", "┌► a|│  b|└─ c"),
        ("groups --group a,b,c --group d", "◆ a  leads talk to each other|   ├─ b|   └─ c|◆ d"),
        ("graph --link a=b --link b=c", "a  ── b|b  ── a, c|c  ── b"),
        ("graph --link a=b --link b=c --one-way", "a  ─► b|b  ─► c|c"),
    ],
)
def test_each_kind_has_its_drawing(shell: Shell, words: str, drawing: str) -> None:
    """Drawings are plain text."""
    shell("fleet", "topology", "set", *shlex.split(words))

    said = shell("fleet", "topology", "show").stdout.partition("\n\n")[2]

    assert [line.rstrip() for line in said.splitlines()] == drawing.split("|")


def test_large_topologies_are_drawn_in_part() -> None:
    """The other agents are counted."""
    lines = draw(make_topology("star", [f"a{n}" for n in range(1000)]))

    assert len(lines) == 201
    assert lines[-1][1] == "... and 800 more agents"


def test_set_from_a_file(shell: Shell, tmp_path: Path) -> None:
    """JSON from `show`, or YAML."""
    shell("fleet", "topology", "set", "ring", "a", "b", "c")
    file = tmp_path / "topology.json"
    file.write_text(shell("fleet", "topology", "show", "--json").stdout)
    shell("fleet", "topology", "clear")

    assert (
        shell.line("fleet", "topology", "set", "--file", str(file))
        == "topology version 3: ring of 3"
    )
    file.write_text("kind: tree\nmembers: [a, b]\nreports: {b: a}\n")
    assert (
        shell.line("fleet", "topology", "set", "--file", str(file))
        == "topology version 4: tree of 2"
    )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        ("set circle a b", 2, "circle"),
        ("set", 2, "Give the kind"),
        ("set mesh", 2, "No agent is online"),
        ("set ring a b", 2, "three members"),
        ("set star a b --hub z", 2, "not members: z"),
        ("set mesh a b --hub a", 2, "has no option 'hub'"),
        ("set graph a --link ab", 2, "not of the form"),
        ("set graph --link a=a", 2, "to themselves"),
        ("set mesh 'a b'", 2, "not allowed"),
        ("set --file nothing.yaml", 2, "cannot be read"),
        ("set mesh a --file x", 2, "cannot be combined"),
        ("set mesh a --expected-version 7", 5, "version 0 now, not 7"),
        ("set mesh a --expected-version -1", 2, "expected_version=-1"),
    ],
)
def test_bad_input_is_refused(
    shell: Shell, words: str, code: int, says: str, client: Client
) -> None:
    """The exit codes tell the reasons."""
    result = shell("fleet", "topology", *shlex.split(words))

    assert result.exit_code == code, result.output
    assert says in result.stderr
    assert "Traceback" not in result.stderr
    assert client.topology.get().version == 0


def test_invalid_files_are_refused(shell: Shell, tmp_path: Path) -> None:
    """There is no traceback."""
    file = tmp_path / "x.yaml"
    for text in ("[", "- 1", "kind: torus", "kind: mesh\nmembers: 5", "\x00"):
        file.write_text(text)
        result = shell("fleet", "topology", "set", "--file", str(file))

        assert result.exit_code == 2, text
        assert "Traceback" not in result.stderr


def test_show_without_a_topology_says_so(shell: Shell) -> None:
    """Having none is the default and no error, and it means that nothing is restricted."""
    shown = shell("fleet", "topology", "show")
    assert (shown.exit_code, shown.stdout) == (
        0,
        "version\t0\ntopology\tnone: all agents may talk to each other\n",
    )


def test_show_has_the_options_that_are_set(shell: Shell, client: Client) -> None:
    """They decide what happens to messages that the edges alone do not explain."""
    client.topology.set("mesh", ["ann", "bob"], non_members="allow", in_flight="return")
    assert (
        "non-members\tmay talk\nin flight\treturned\n\n"
        in shell("fleet", "topology", "show").stdout
    )

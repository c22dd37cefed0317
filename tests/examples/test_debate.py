"""Tests of the example in docs/examples/debate."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from debaters import NAMES, argue, choose_position, leading_position
from passages import Corpus, Passage, read

pytestmark = pytest.mark.integration

PROGRAM = [sys.executable, str(Path(__file__).parents[2] / "docs/examples/debate/debate.py")]
TEXTS = {
    "asyncio.md": "A task waits for another task by awaiting it, and nothing else is blocked.",
    "threading.md": "A thread waits for another thread by joining it, which may block for ever.",
    "queue.md": "Threads and tasks wait for each other at a queue, whichever of them is faster.",
    "other.md": "Cucumbers are eaten raw, pickled or in soup, as everybody knows who eats them.",
}
QUESTION = "How do threads and tasks wait for another?"


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    """A folder with four short texts."""
    folder = tmp_path / "texts"
    folder.mkdir()
    for name, text in TEXTS.items():
        (folder / name).write_text(text + "\n\nShort.\n")
    return folder


def test_passages(corpus: Path) -> None:
    """Paragraphs and docstrings; short ones are skipped."""
    (corpus / "code.py").write_text(f'"""{"A module that waits for something. " * 2}"""\n')

    passages = read(corpus)

    assert {passage.subject for passage in passages} == {
        *(name.removesuffix(".md") for name in TEXTS),
        "code",
    }
    assert Passage("queue", "queue.md", TEXTS["queue.md"]) in passages


def test_search(corpus: Path) -> None:
    """Passages without a common word are not found."""
    found = Corpus(read(corpus)).search(QUESTION)

    assert found[0][1].subject in {"queue", "threading"}
    assert "other" not in {passage.subject for _, passage in found}


def test_passages_are_quoted_once(corpus: Path) -> None:
    """Without a new one, a debater passes."""
    texts = Corpus(read(corpus))
    said: list[dict[str, Any]] = []

    for name in NAMES:
        said.append(argue(texts, name, QUESTION, said) | {"by": name})

    claims = [one["claim"] for one in said if one["stance"] != "pass"]
    assert len(claims) == len(set(claims)) > 1
    assert said[-1]["stance"] == "pass"


def test_leading_and_chosen_positions() -> None:
    """A debater's own arguments count more for its choice."""
    said = [
        {"stance": "for", "position": "a", "by": "finder", "source": "x", "claim": "1"},
        {"stance": "for", "position": "b", "by": "sceptic", "source": "y", "claim": "2"},
        {"stance": "for", "position": "b", "by": "advocate", "source": "y", "claim": "3"},
    ]

    assert leading_position(said) == "b"
    assert (
        leading_position([*said, said[1] | {"stance": "against"}, said[1] | {"stance": "against"}])
        == "a"
    )
    assert choose_position("finder", said)["position"] == "a"
    assert choose_position("archivist", said) == {"position": "b", "evidence": ["y: 2", "y: 3"]}


def test_missing_corpus_is_refused(tmp_path: Path) -> None:
    """No process is started."""
    command = [*PROGRAM, "--texts", str(tmp_path / "nowhere")]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert "There is no file or folder" in done.stderr


@pytest.mark.long
def test_debate_with_a_killed_agent(corpus: Path, redis_url: str, tmp_path: Path) -> None:
    """Each turn is spoken once and in order."""
    options = ["--texts", str(corpus), "--rounds", "2", "--url", redis_url]

    subprocess.run([*PROGRAM, QUESTION, *options, "--report", tmp_path / "report"], check=True)

    report = json.loads((tmp_path / "report").read_text())
    assert report["ok"]
    assert len(report["by_stand_in"]) == 1, "its turn of the second round"
    agents = [name for opinion in report["votes"]["opinions"] for name in opinion["agents"]]
    assert sorted(agents) == sorted(NAMES)

"""Tests of scripts/run.py evaluate-routes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.routes.evaluate_routes import main

pytestmark = pytest.mark.integration

LABELLED = """
routes:
  billing: [refund a wrong charge, invoices and payments]
  shipping: [where is my parcel]
requests: {billing: [refund the charge, my parcel], shipping: [find the parcel]}
unmatched: [sing]
"""


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Texts with their expected routes, one of which is wrong; and a file with other routes."""
    monkeypatch.chdir(tmp_path)
    Path("labelled.yaml").write_text(LABELLED)
    Path("other.yaml").write_text("routes: {else: [something else]}")


def test_accuracy_is_measured(capsys: pytest.CaptureFixture[str]) -> None:
    """--min-accuracy sets the exit code, so that a build can depend on it."""
    assert main(["labelled.yaml", "--min-accuracy", "0.9"]) == 1

    printed = capsys.readouterr().out
    assert "correct: 3 of 4 (75.0%)" in printed
    assert "'my parcel': expected billing, got shipping" in printed
    assert main(["labelled.yaml", "--min-accuracy", "0.7"]) == 0


def test_thresholds_are_suggested(capsys: pytest.CaptureFixture[str]) -> None:
    """Another model needs its own, for routes and for cached decisions."""
    main(["labelled.yaml", "--calibrate", "0"])

    *_, threshold, similarity = capsys.readouterr().out.splitlines()
    assert threshold.startswith("suggested threshold: ")
    assert similarity.startswith("suggested similarity: ")


def test_clinc150_is_read(capsys: pytest.CaptureFixture[str]) -> None:
    """Only the texts of the sampled intents count, and those that fit none."""
    texts = [[f"{intent} {number}", intent] for intent in ("rain", "bus") for number in range(10)]
    data = {"train": texts, "test": texts, "oos_test": [["sing", "oos"]]}
    Path("data_full.json").write_text(json.dumps(data))

    main(["data_full.json", "--clinc150", "1"])

    assert "correct: 11 of 11" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("other.yaml", "texts by route"),
        ("labelled.yaml --clinc150 5", "give data_full.json"),
        ("labelled.yaml --calibrate 2", "a share"),
        ("labelled.yaml --routes other.yaml", "does not exist"),
    ],
)
def test_bad_input_is_refused(words: str, told: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The files are written by hand, so a mistake gets a sentence and no traceback."""
    with pytest.raises(SystemExit, match="2"):
        main(words.split())

    assert told in capsys.readouterr().err

"""Groups of a fleet file that run judges."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest

from coordq import Client, Quorum
from coordq.errors import InvalidInput
from coordq.fleet.spawner.fleet_file import parse_file
from tests.fixtures.processes import NewSpawner
from tests.waiting import wait_until

EXAMPLES = Path(__file__).parents[3] / "docs/examples/guides"


@pytest.mark.long
def test_the_reviewers_of_the_guide_are_its_judges(
    new_spawner: NewSpawner, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each answers with its own handler, also after a kill, and the memory takes the verdict."""
    pytest.importorskip("nacl")
    monkeypatch.setenv("COORDQ_JUDGES_FILE", str(tmp_path / "judges.json"))
    shutil.copy(EXAMPLES / "reviewers.py", tmp_path)
    spawner = new_spawner((EXAMPLES / "reviewers.toml").read_text())
    wait_until(lambda: spawner.group("judges")["state"] == "running")
    os.kill(spawner.group("judges")["workers"][0]["pid"], signal.SIGKILL)

    handle = client.verdicts.enqueue("review", {"patch": "7"}, quorum=Quorum(grace=60))
    client.memory.consensus("The review", handle.result(timeout=90))

    (decision,) = client.memory.search_consensus("review")
    assert (decision.rationale, decision.votes_for) == ("The judges signed: ship 7", 3)
    assert [(vote.agent, vote.reason) for vote in decision.dissent] == [("rex", "hold 7")]
    wait_until(lambda: [agent.role for agent in client.agents.list()] == ["reviewer"] * 4)
    assert spawner.stop() == 0


@pytest.mark.integration
def test_judges_without_workers_are_in_the_registry(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """They must not be recommended for tasks, which they would never claim."""
    pytest.importorskip("nacl")
    shutil.copy(EXAMPLES / "reviewers.py", tmp_path)
    text = (EXAMPLES / "reviewers.toml").read_text()
    new_spawner(text.replace("[groups.team]", "[groups.team]\nworkers = 0"))

    wait_until(lambda: [agent.role for agent in client.agents.list()] == ["judge"] * 4)
    assert not client.agents.recommend("review")


@pytest.mark.long
def test_a_judge_with_its_own_key_signs_beside_the_others(
    new_spawner: NewSpawner, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fourth judge is absent, so the verdict needs each of the three groups."""
    pytest.importorskip("nacl")
    from coordq.coordination.verdicts.judges.judge import set_up_dev_judges

    names = ["ravi", "rita", "rosa"]
    monkeypatch.setenv("COORDQ_JUDGES_FILE", str(tmp_path / "judges.json"))
    set_up_dev_judges(tmp_path / "judges.json", client.namespace, [*names, "rex"])
    shutil.copy(EXAMPLES / "reviewers.py", tmp_path)
    text = (EXAMPLES / "reviewers.toml").read_text().partition("[groups.judges]")[0]
    for name in names:
        text += f'[groups.{name}]\ntargets = ["reviewers.py"]\n'
        text += f'judge_key = "judges.json.keys/{name}.key"\n'
    spawner = new_spawner(text)
    wait_until(lambda: all(spawner.group(name)["state"] == "running" for name in names))

    verdict = client.verdicts.enqueue("review", {"patch": "7"}).result(timeout=90)

    assert (verdict.value, sorted(verdict.signers)) == ("ship 7", names)
    assert spawner.stop() == 0


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ("judges = true", "list of names"),
        ("judges = []", "at least 4"),
        ('judges = ["a", "b", "c", "c"]', "at least 4"),
        ('judges = ["a"]\njudge_key = "a.key"', "one or the other"),
        ('judge_key = "a.key"\nworkers = 2', "leave out workers"),
    ],
)
def test_a_group_of_judges_that_cannot_work_is_refused(lines: str, problem: str) -> None:
    """Two processes with one key could sign contradicting votes."""
    with pytest.raises(InvalidInput, match=problem):
        parse_file(f'[groups.court]\ntargets = ["a.py"]\n{lines}', Path("fleet.toml"), {})

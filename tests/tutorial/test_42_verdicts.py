"""Chapter 42: verdicts, for results that no single agent may decide.

Four judges decide a task, and one of them may lie. To try it on one machine:

    pip install 'coordq[signing]'
    export COORDQ_JUDGES_FILE=judges.json
    coordq judges dev agents.py &     # makes four keys and their list, and runs four judges
    coordq worker agents.py &         # any worker: it only collects the signatures
    coordq enqueue count_words text="one two" --quorum equal --wait

docs/coordination/verdicts.md sets up judges of different owners.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from coordq import Client, Flow, Quorum
from coordq.errors import TaskFailed
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
import secrets
from coordq import Agent

agent = Agent("reviewer")

@agent.task
def count_words(text: str) -> int:
    return len(text.split())

@agent.task
async def review(patch: str) -> str:
    return f"{patch} looks fine ({secrets.token_hex(8)})"  # like a model: never the same words

@agent.judge("review")
async def is_sound(patch: str, answer: str) -> bool:
    return patch in answer  # would I sign this answer of another judge?
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("judges", "worker")]


@pytest.fixture(scope="module")
def judges(shell: Shell) -> Iterator[None]:
    """Four judges. Callers, workers and judges find their list by COORDQ_JUDGES_FILE."""
    file = shell.folder / "judges.json"
    shell.environment["COORDQ_JUDGES_FILE"] = str(file)
    with pytest.MonkeyPatch.context() as patch, shell.start("judges", "dev", "agents.py") as dev:
        patch.setenv("COORDQ_JUDGES_FILE", str(file))
        try:
            wait_until(file.exists)
            yield
        finally:
            dev.terminate()
            output, _ = dev.communicate(timeout=60)
    assert dev.returncode == 0, output


def test_equal_answers(client: Client) -> None:
    """Every judge runs the task, and three equal signed answers are the verdict."""
    verdict = client.verdicts.enqueue(
        "count_words", {"text": "one two"}, quorum=Quorum(faults=1)
    ).result(90)

    assert verdict.value == 2
    assert (len(verdict.signers), len(verdict.judges), verdict.dissent) == (3, 4, ())
    assert verdict.warnings  # agreement is not truth: these four are all the same


def test_free_text_is_judged(client: Client) -> None:
    """Where answers are never equal, one judge answers and the others judge that answer."""
    with pytest.raises(TaskFailed, match="cannot agree"):
        client.verdicts.enqueue("review", {"patch": "fix-7"}, quorum=Quorum()).result(90)

    verdict = client.verdicts.enqueue(
        "review", {"patch": "fix-7"}, quorum=Quorum(agree="judge")
    ).result(90)

    assert verdict.value.startswith("fix-7 looks fine")


def test_a_step_of_a_flow(client: Client) -> None:
    """The result of the step is the verdict as JSON. Verify it before you act on it."""
    flow = Flow("count")
    name, options = Quorum().as_task("count_words")
    flow.task(name, {"text": "a b c"}, key="count_words", **options)

    result = client.flows.run(flow).result(60)["count_words"]

    assert client.verdicts.verify(result, "count_words", {"text": "a b c"}).value == 3


def test_anybody_checks_a_certificate(shell: Shell) -> None:
    """That takes the certificate and the list of judges, and no server."""
    done = shell("enqueue", "count_words", "text=one two", "--quorum", "equal", "--wait", "--json")

    shown = shell("judges", "verdict", json.loads(done)["id"], "--certificate", "proof.json")

    assert "owner ann, model dev" in shown
    assert "Valid certificate" in shell("judges", "verify", "proof.json")
    assert "equivocations" in shell("judges", "records")

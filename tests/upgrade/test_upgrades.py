"""Work that one version of coordq has begun is finished by another."""

from __future__ import annotations

from pathlib import Path

import pytest

import coordq
from tests.servers import Server
from tests.upgrade.recording import RECORDINGS, load, record
from tests.upgrade.versions import PRESENT, Deployment, WorkWentWrong, changed_copy
from tests.waiting import wait_until

PLANTED_CHANGES = {
    "renamed-key": (r"""(?<=['"}])journal:""", "steps:"),
    "other-step-id": (r'own_id = f"{key}#', r'own_id = f"{key}#0'),
}
"""Each changes the writer and the reader alike, so no test of a single version can notice it."""


@pytest.fixture(params=PLANTED_CHANGES)
def planted(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The present source, with a change of the stored format."""
    return changed_copy(tmp_path / "planted", *PLANTED_CHANGES[request.param])


def finish_recording(recording: Path, version: Path, server: Server, home: Path) -> None:
    with Deployment(server, home) as deployment:
        load(recording, deployment)
        deployment.start_fleet(version)
        deployment.finish(version)


def take_over_killed_tasks(deployment: Deployment) -> None:
    """The changelog's step before a rollback, since 0.5.0 does not read the leases of workers."""
    supervisor = deployment.start(PRESENT, "-m", "coordq", "supervisor")
    with coordq.connect(deployment.server.url) as client:
        wait_until(lambda: not client.tasks.list(state="running"), what="the takeover")
    supervisor.terminate()
    supervisor.wait()


@pytest.mark.parametrize(
    "stored",
    [
        *(pytest.param(path, id=path.stem, marks=pytest.mark.integration) for path in RECORDINGS),
        pytest.param(None, id="present", marks=pytest.mark.long),
    ],
)
def test_the_work_of_each_release_is_finished(
    stored: Path | None, server: Server, tmp_path: Path
) -> None:
    """No other test would notice if an upgrade turned waiting runs into dead letters."""
    recording = stored or record(tmp_path / "present.zip")

    finish_recording(recording, PRESENT, server, tmp_path / "home")


@pytest.mark.long
@pytest.mark.parametrize(
    ("begins", "fleets", "client"),
    [
        pytest.param("old", ["old", "new"], "old", id="during-an-upgrade"),
        pytest.param("old", ["new"], "old", id="upgraded-fleet-and-old-application"),
        pytest.param("old", ["new"], "new", id="after-an-upgrade"),
        pytest.param("new", ["new", "old"], "old", id="during-a-rollback"),
        pytest.param("new", ["old"], "old", id="after-a-rollback"),
    ],
)
def test_the_last_release_and_this_code_share_a_redis(
    server: Server, pinned: Path, tmp_path: Path, *, begins: str, fleets: list[str], client: str
) -> None:
    """These are the stages of the guide to upgrading, in both directions."""
    versions = {"old": pinned, "new": PRESENT}

    with Deployment(server, tmp_path / "home", application_of=pinned) as deployment:
        deployment.begin(versions[begins])
        if (begins, fleets) == ("new", ["old"]):
            take_over_killed_tasks(deployment)
        for name in fleets:
            deployment.start_fleet(versions[name])
        deployment.finish(versions[client])


@pytest.mark.long
def test_a_planted_change_works_on_its_own(server: Server, planted: Path, tmp_path: Path) -> None:
    """So the failures below come from the upgrade, and not from broken code."""
    with Deployment(server, tmp_path / "home") as deployment:
        deployment.begin(planted)
        deployment.start_fleet(planted)
        deployment.finish(planted)


@pytest.mark.long
def test_a_recording_catches_a_planted_change(
    server: Server, planted: Path, tmp_path: Path
) -> None:
    """The check itself."""
    recording = record(tmp_path / "present.zip")

    with pytest.raises(WorkWentWrong, match="The scenario"):
        finish_recording(recording, planted, server, tmp_path / "home")


@pytest.mark.long
@pytest.mark.parametrize("is_rollback", [False, True], ids=["upgrade", "rollback"])
def test_the_last_release_catches_a_planted_change(
    server: Server, pinned: Path, planted: Path, tmp_path: Path, *, is_rollback: bool
) -> None:
    """The check itself, in both directions."""
    first, second = (planted, pinned) if is_rollback else (pinned, planted)

    with Deployment(server, tmp_path / "home", application_of=pinned) as deployment:
        deployment.begin(first)
        deployment.start_fleet(second)
        with pytest.raises(WorkWentWrong, match="The scenario"):
            deployment.finish(pinned)

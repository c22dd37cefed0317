"""New processes of a fleet follow the link to the current release."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from coordq.fleet.spawner.fleet_file import parse_file
from coordq.fleet.spawner.launch_spec import FleetSettings, launch_specs
from coordq.fleet.spawner.release_links import current_python, fleet_folder


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with two releases. The first is the working directory, and has two links."""
    for release in ("1", "2"):
        (tmp_path / "releases" / release).mkdir(parents=True)
    for link in ("current", "live"):
        (tmp_path / link).symlink_to("releases/1")
    monkeypatch.chdir(tmp_path / "live")
    return tmp_path


@pytest.mark.parametrize(
    ("shell_directory", "file", "link"),
    [
        ("live", "fleet.toml", "live"),
        ("releases/2", "{app}/live/fleet.toml", "live"),
        ("releases/2", "fleet.toml", "current"),
        ("releases/1", "{app}/releases/1/fleet.toml", "releases/1"),
    ],
)
def test_the_folder_keeps_its_link(
    app: Path, monkeypatch: pytest.MonkeyPatch, shell_directory: str, file: str, link: str
) -> None:
    """A program that is not started by a shell has no PWD, or that of another folder."""
    monkeypatch.setenv("PWD", str(app / shell_directory))

    assert fleet_folder(Path(file.format(app=app))) == app / link


def test_a_virtual_environment_in_the_release_follows_the_link(
    app: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Pip writes the resolved path of Python into the programs that it installs."""
    monkeypatch.setattr(sys, "executable", f"{app}/releases/1/.venv/bin/python")
    monkeypatch.setenv("PYTHONPATH", f"{app}/releases/1/src:/opt/shared")
    fleet = parse_file('[groups.web]\ntargets = "app"', Path("fleet.toml"), {})
    (spec,) = launch_specs(fleet, FleetSettings("shop", app / "current"))

    (app / "current").unlink()
    (app / "current").symlink_to("releases/2")

    assert current_python(spec.command[0]) == f"{app}/releases/2/.venv/bin/python"
    assert spec.environment["PYTHONPATH"].startswith(f"{app}/current/src:/opt/shared")


def test_the_name_of_a_release_does_not_follow_the_link(
    app: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New code under the old name would be no deploy, and nothing would be compared."""
    monkeypatch.setenv("COORDQ_RELEASE", "v1")
    fleet = parse_file('[groups.web]\ntargets = "app"', Path("fleet.toml"), {})
    (spec,) = launch_specs(fleet, FleetSettings("shop", app / "current"))

    names = []
    for release in ("1", "2", "1"):
        (app / "current").unlink()
        (app / "current").symlink_to(f"releases/{release}")
        names.append(spec.current_environment().get("COORDQ_RELEASE"))

    assert names == ["v1", None, "v1"]

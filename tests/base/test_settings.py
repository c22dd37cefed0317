"""What child processes inherit of the settings."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from coordq.base import settings


def test_a_child_finds_the_folders_of_the_application_but_not_those_of_python(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """It may start another version of Python. Afterwards the environment is as before."""
    packages = tmp_path / "site-packages"
    packages.mkdir()
    folders = [tmp_path, packages, tmp_path / "missing", Path(os.__file__).parent]
    monkeypatch.setattr(sys, "path", [str(folder) for folder in folders])
    monkeypatch.delenv("PYTHONPATH", raising=False)

    with settings.for_children({"NAMESPACE": "shop"}):
        assert (os.environ["PYTHONPATH"], settings.get("NAMESPACE")) == (str(tmp_path), "shop")
    assert settings.get("NAMESPACE") is None

    monkeypatch.setenv("PYTHONPATH", "own")
    with settings.for_children({}):
        assert os.environ["PYTHONPATH"].split(os.pathsep) == [str(tmp_path), "own"]


def test_a_child_is_told_which_value_its_parent_has_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only code that names the old value follows the parent's option."""
    monkeypatch.setenv("COORDQ_URL", "old")

    assert settings.override_variables({"URL": "old"}) == {"COORDQ_URL": "old"}
    assert settings.override_variables({"URL": "new"})["COORDQ_REPLACED_URL"] == "old"


def test_a_chosen_module_of_django_settings_replaces_that_of_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Child processes inherit it."""
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.local")

    assert settings.django_settings_module("shop.live") == "shop.live"
    assert settings.django_settings_module() == "shop.live"

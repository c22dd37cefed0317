"""What the wheel carries. scripts/checks/check_install.py installs and uses it."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

import coordq

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ("pyproject.toml", "README.md", "LICENSE", "coordq", "docs", "lua", "workers")


def setting(*path: str) -> Any:
    """A value of pyproject.toml."""
    value: Any = tomllib.loads((ROOT / "pyproject.toml").read_text())
    for key in path:
        value = value[key]
    return value


def test_the_version_is_the_same_everywhere() -> None:
    """`coordq.__version__` and pip report the same version."""
    assert coordq.__version__ == setting("project", "version")


# ---------------------------------------------------------------- the wheel


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of what is needed to build, so that building leaves nothing in the checkout."""
    copy = tmp_path_factory.mktemp("source")
    leave_out = shutil.ignore_patterns("__pycache__", "*.egg-info")
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy / name, ignore=leave_out)
        else:
            shutil.copy(ROOT / name, copy)
    return copy


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built from a source that is gone afterwards."""
    pytest.importorskip("build.env")
    out = tmp_path_factory.mktemp("dist")
    options = ("--wheel", "--no-isolation", "--outdir")
    run(sys.executable, "-m", "build", *options, out, source)
    shutil.rmtree(source)
    (built,) = out.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def packed(wheel: Path) -> set[str]:
    """The names of the files in the wheel."""
    with ZipFile(wheel) as files:
        return set(files.namelist())


def test_the_wheel_carries_the_lua_and_the_agents(packed: set[str]) -> None:
    """All of both, under coordq/."""
    lua = {f"coordq/lua/{path.relative_to(ROOT / 'lua')}" for path in ROOT.glob("lua/**/*.lua")}
    agents = {f"coordq/workers/{path.name}" for path in ROOT.glob("workers/*.py")}

    assert len(lua) > 10
    assert len(agents) >= 4
    assert lua | agents <= packed


def test_the_wheel_carries_every_module(packed: set[str]) -> None:
    """And the marker that says that they have types."""
    modules = {str(path.relative_to(ROOT)) for path in ROOT.glob("coordq/**/*.py")}

    assert modules | {"coordq/py.typed"} <= packed


def test_the_wheel_carries_the_skill(packed: set[str]) -> None:
    """Setuptools leaves out hidden folders unless a pattern names them."""
    assert "coordq/.agents/skills/writing-coordq-handlers/SKILL.md" in packed


def test_the_wheel_carries_the_manual(packed: set[str]) -> None:
    """With the examples to which it links, but without the screenshots."""
    suffixes = {".md", ".svg", ".py", ".console", ".toml"}
    files = [path for path in (ROOT / "docs").rglob("*") if path.suffix in suffixes]

    assert {f"coordq/{path.relative_to(ROOT)}" for path in files} <= packed
    assert [name for name in packed if re.fullmatch(r"coordq/docs/.*\.(png|pyc)", name)] == []


def test_the_help_of_an_installed_package_names_its_manual(wheel: Path, tmp_path: Path) -> None:
    """There is no website to which it could link."""
    with ZipFile(wheel) as files:
        files.extractall(tmp_path)

    shown = run(sys.executable, "-m", "coordq", "--help", cwd=tmp_path)

    assert f"The manual: {tmp_path / 'coordq/docs/index.md'}\n" in shown


def test_the_wheel_brings_nothing_else(packed: set[str]) -> None:
    """No `workers`, `lua` or `tests` in site-packages, where they would clash with others."""
    tops = {name.split("/")[0] for name in packed}

    assert tops == {"coordq", f"coordq-{coordq.__version__}.dist-info"}


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """Run a program that must succeed, and return what it printed."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout

"""The dotted paths of an application's files."""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import pytest

from coordq.base.module_paths import APP, import_root, module_path

pytestmark = pytest.mark.integration


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder. The name of the one above it ends each search upwards."""
    folder = tmp_path.resolve() / "not-a-package" / "here"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)
    return folder


def create(here: Path, files: str) -> Path:
    """Creates empty files, and returns the first."""
    paths = [(here / name).resolve() for name in files.split()]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return paths[0]


@pytest.mark.parametrize(
    ("files", "root"),
    [
        ("shop/tasks.py", "."),
        ("api/shop/tasks.py api/pyproject.toml", "api"),
        ("src/shop/__init__.py", "src"),
        ("apps/shop/__init__.py apps/settings.py", "."),
        ("my-app/shop/__init__.py my-app/settings.py", "my-app"),
        ("../other/shop/__init__.py ../other/settings.py", "../other"),
        ("shop/__init__.py __init__.py", "."),
        ("__init__.py", ".."),
        ("../other/tasks.py", None),
    ],
)
def test_modules_are_named_from_the_root_of_their_application(
    here: Path, files: str, root: str | None
) -> None:
    """Their names are part of the names of tasks, so all processes must agree."""
    found = import_root(create(here, files).parent)

    assert found == (root and (here / root).resolve())


@pytest.mark.parametrize(
    ("name", "spec", "file", "first_on_path", "expected"),
    [
        ("shop.tasks", None, "other/file.py", ".", "shop.tasks"),
        ("__main__", "shop.tasks", "other/file.py", ".", "shop.tasks"),
        ("__main__", None, "shop/tasks.py", "shop", "shop.tasks"),
        ("__mp_main__", "__main__", "shop/tasks.py", "shop", "shop.tasks"),
        ("__main__", None, "src/shop/tasks.py", "src", "shop.tasks"),
        ("__main__", None, "../other/tasks.py", "../other", "tasks"),
        ("__main__", None, None, ".", "__main__"),
        (f"{APP}1.tasks", f"{APP}1.tasks", "shop/tasks.py", ".", "shop.tasks"),
        (f"{APP}1.tasks", None, "shop/tasks.py", "shop", "tasks"),
        (f"{APP}1", None, "shop/__init__.py", ".", "shop"),
    ],
)
def test_a_module_has_the_same_path_however_it_was_loaded(
    *,
    here: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    spec: str | None,
    file: str | None,
    first_on_path: str,
    expected: str,
) -> None:
    """As a script, with `python -m`, or into the private package of a worker."""
    module = ModuleType(name)
    module.__spec__ = ModuleSpec(spec, None) if spec else None
    if file:
        module.__file__ = str(create(here, file))
    monkeypatch.setitem(sys.modules, name, module)
    monkeypatch.setattr(sys, "path", [str(here / first_on_path), *sys.path])

    assert module_path(name) == expected

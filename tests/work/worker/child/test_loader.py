"""Tests how targets of a worker are loaded, and which ones are refused."""

import json
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from coordq import Agent
from coordq.base.module_paths import APP
from coordq.errors import CoordqError, InvalidInput
from coordq.work.worker.child.startup import loader
from coordq.work.worker.child.startup.loader import (
    application_folders,
    builtin_workers,
    load,
    source_files,
)
from tests.raising import raises_code

ECHO = """
from coordq import Agent
agent = Agent({agent!r})

@agent.task()
async def {task}(text: str) -> str:
    return text
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder that is not the current one; nothing of it stays on `sys.path`."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    monkeypatch.chdir(elsewhere)
    made = tmp_path / "app"
    made.mkdir()
    return made


def write(file: Path, text: str) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(textwrap.dedent(text), encoding="utf-8")
    return file


def agent_file(file: Path, *, agent: str = "echo", task: str = "echo") -> Path:
    return write(file, ECHO.format(agent=agent, task=task))


def names(loaded: list[Agent]) -> list[str]:
    return [agent.name for agent in loaded]


def private_modules() -> set[str]:
    return {name for name in sys.modules if name.startswith(APP)}


def test_target_may_be_a_file(folder: Path) -> None:
    """The README begins with one file."""
    file = agent_file(folder / "echo.py")

    loaded = load([str(file)])

    assert names(loaded) == ["echo"]
    assert source_files([str(file)]) == [file]


def test_target_may_be_a_folder(folder: Path) -> None:
    """Its files are loaded in alphabetical order."""
    agent_file(folder / "b.py", agent="b", task="tb")
    agent_file(folder / "a.py", agent="a", task="ta")

    assert names(load([str(folder)])) == ["a", "b"]


def test_target_may_be_an_object_of_a_file(folder: Path) -> None:
    """So one of two agents in a file can be started without the other."""
    file = write(
        folder / "two.py", ECHO.format(agent="a", task="ta") + "first = agent\nagent = None\n"
    )
    file.write_text(file.read_text() + ECHO.format(agent="b", task="tb"))

    assert names(load([f"{file}:first"])) == ["a"]


def test_target_may_be_a_module(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The current directory is searched, as with `python -m`."""
    agent_file(folder / "loadable_pkg" / "crawl.py", agent="crawler")
    write(folder / "loadable_pkg" / "__init__.py", "")
    monkeypatch.chdir(folder)

    loaded = load(["loadable_pkg.crawl"])

    assert names(loaded) == ["crawler"]
    assert sys.modules["loadable_pkg.crawl"].agent is loaded[0]


def test_target_may_be_an_object_of_a_module(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Users of gunicorn and uvicorn know this form."""
    agent_file(folder / "loadable_one.py", agent="one")
    monkeypatch.chdir(folder)

    assert names(load(["loadable_one:agent"])) == ["one"]


def test_target_may_be_a_package(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is loaded under its own name, because its modules import each other by it."""
    write(folder / "loadable_app" / "shared.py", "NAME = 'shared'")
    write(
        folder / "loadable_app" / "__init__.py",
        "from coordq import Agent\nfrom loadable_app.shared import NAME\n"
        "agent = Agent(NAME)\n\n@agent.task()\nasync def go() -> None: ...\n",
    )
    monkeypatch.chdir(folder)

    assert names(load(["loadable_app"])) == ["shared"]


def test_files_of_a_folder_import_each_other_relatively(folder: Path) -> None:
    """Shared code belongs into a file that starts with an underscore."""
    write(folder / "_shared.py", "NAME = 'from-shared'")
    write(
        folder / "a.py",
        "from coordq import Agent\nfrom ._shared import NAME\nagent = Agent(NAME)\n\n"
        "@agent.task()\nasync def go() -> None: ...\n",
    )

    assert names(load([str(folder)])) == ["from-shared"]


@pytest.mark.parametrize("name", ["_private.py", "test_a.py", "a_test.py", "conftest.py"])
def test_private_files_and_tests_of_a_folder_are_not_loaded(folder: Path, name: str) -> None:
    """They are no agents, and importing them may have effects."""
    agent_file(folder / "echo.py")
    write(folder / name, "raise SystemExit('loaded')")

    assert names(load([str(folder)])) == ["echo"]


def test_private_file_can_be_loaded_by_name(folder: Path) -> None:
    """Who names a file means it."""
    assert names(load([str(agent_file(folder / "_draft.py"))])) == ["echo"]


def test_file_named_like_a_library_does_not_shadow_it(folder: Path) -> None:
    """The folder is not on `sys.path`, where redis.py would replace the library."""
    agent_file(folder / "redis.py", agent="mine")

    loaded = load([str(folder)])

    import redis

    assert names(loaded) == ["mine"]
    assert hasattr(redis, "Redis")
    assert str(folder) not in sys.path


def test_folders_may_contain_files_with_the_same_name(folder: Path) -> None:
    """Projects have more than one `tasks.py`."""
    first = agent_file(folder / "x" / "echo.py", agent="x", task="tx")
    second = agent_file(folder / "y" / "echo.py", agent="y", task="ty")

    assert names(load([str(first), str(second)])) == ["x", "y"]


def test_agent_that_two_files_import_is_loaded_once(folder: Path) -> None:
    """Its tasks may be spread over several files."""
    write(folder / "_agent.py", "from coordq import Agent\nagent = Agent('one')\n")
    for name in ("a", "b"):
        write(
            folder / f"{name}.py",
            f"from ._agent import agent\n\n@agent.task()\nasync def {name}() -> None: ...\n",
        )

    loaded = load([str(folder)])

    assert names(loaded) == ["one"]
    assert set(loaded[0].handlers) == {"a", "b"}


def test_loading_twice_returns_the_same_agents(folder: Path) -> None:
    """An import does the same."""
    file = agent_file(folder / "echo.py")

    assert load([str(file)])[0] is load([str(folder)])[0]


@pytest.mark.integration
def test_modules_have_the_same_names_in_a_spawned_process(folder: Path) -> None:
    """Otherwise objects could not be pickled between parent and child."""
    file = agent_file(folder / "echo.py")
    load([str(file)])
    code = (
        "import sys, json; from coordq.work.worker.child.startup.loader import *;"
        "load([sys.argv[1]]);"
        "print(json.dumps([n for n in sys.modules if n.startswith(APP)]))"
    )

    there = subprocess.run(
        [sys.executable, "-c", code, str(file)],
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(loader.__file__).parents[2],
    )

    assert set(json.loads(there.stdout)) <= private_modules()
    assert any(name.endswith(".echo") for name in json.loads(there.stdout))


# -- refused targets ------------------------------------------------------------------------------


def refused(target: str | Path) -> CoordqError:
    before, path = private_modules(), list(sys.path)
    with raises_code("invalid-agent") as caught:
        load([str(target)])
    assert private_modules() == before
    assert sys.path == path
    return caught.value


def test_syntax_error_is_reported_with_its_line(folder: Path) -> None:
    """The author finds it without a traceback."""
    file = write(folder / "bad.py", "x = 1\ndef broken(:\n")

    error = refused(folder)

    assert (error.file, error.line) == (str(file), 2)
    assert "SyntaxError" in str(error)
    assert "bad.py:2" in str(error)


def test_exception_of_an_import_is_reported_with_its_line(folder: Path) -> None:
    """The author finds it without our own frames."""
    write(folder / "_deep.py", "def go():\n    return {}['missing']\n")
    write(folder / "bad.py", "from ._deep import go\ngo()\n")

    error = refused(folder / "bad.py")

    assert (error.file, error.line) == (str(folder / "_deep.py"), 2)
    assert error.cause == "KeyError: 'missing'"
    assert isinstance(error.__cause__, KeyError)


def test_file_that_exits_does_not_end_the_worker(folder: Path) -> None:
    """A script without a main guard may call sys.exit when it is imported."""
    write(folder / "script.py", "import sys\nsys.exit(3)\n")

    assert "SystemExit: 3" in str(refused(folder))


@pytest.mark.parametrize(
    ("file", "has_hint"), [("shared.py", True), ("shared/__init__.py", True), ("other.py", False)]
)
def test_error_of_an_absolute_import_shows_the_relative_one(
    folder: Path, file: str, *, has_hint: bool
) -> None:
    """`import shared` cannot work, because the folder is not on `sys.path`."""
    write(folder / file, "")
    write(folder / "a.py", "import shared\n")

    assert ("write: from . import shared" in str(refused(folder / "a.py"))) is has_hint


def test_invalid_agent_is_reported_with_its_line(folder: Path) -> None:
    """The author finds it without a search."""
    write(folder / "a.py", "from coordq import Agent\nagent = Agent('no spaces please')\n")

    error = refused(folder)

    assert (error.file, error.line) == (str(folder / "a.py"), 2)


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("missing.py", "no such file"),
        ("./missing", "no such file"),
        ("missing_module", "no file, folder or module"),
        ("missing_module.inner:agent", "no file, folder or module"),
        ("json.missing", "ModuleNotFoundError"),
        ("json", "or import your agent there"),
        ("", "no such file"),
        ("a b", "no such file"),
        ("json:not an object", "cannot be the name of an object"),
        ("json:missing", "does not exist"),
        ("json:dumps", "is function, not an Agent"),
    ],
)
def test_invalid_target_is_refused(folder: Path, target: str, message: str) -> None:
    """The message distinguishes a typing error from an error in the code."""
    assert folder.exists()
    assert message in str(refused(target))


def test_unsupported_type_hint_is_refused_when_loading(folder: Path) -> None:
    """Not when the first task arrives."""
    text = "from coordq import Agent\nagent = Agent('a')\n\n@agent.task()\n"
    write(folder / "a.py", text + "async def go(x: 'NoSuchType') -> None: ...\n")

    error = refused(folder)

    assert error.file == str(folder / "a.py")
    assert error.line in {4, 5}
    assert "NoSuchType" in str(error)


def test_agent_without_tasks_is_refused(folder: Path) -> None:
    """A worker that can do nothing is a mistake."""
    write(folder / "a.py", "from coordq import Agent\nagent = Agent('idle')\n")

    assert "have no tasks" in str(refused(folder))


def test_each_handler_knows_the_file_that_defines_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An isolated process loads only this file, not all targets."""
    file = agent_file(folder / "a.py")
    write(folder / "__init__.py", ECHO.format(agent="init", task="init"))
    agent_file(folder / "inner" / "loadable_two.py", agent="two", task="two")
    monkeypatch.chdir(folder / "inner")

    agents = load(["..", "loadable_two"])
    sources = {one.name: h.source for one in agents[:2] for h in one.handlers.values()}

    assert sources == {"init": str(folder / "__init__.py"), "echo": str(file)}
    assert agents[-1].handlers["two"].source == "loadable_two"
    assert load([sources["init"]]) == agents[:1]


def test_folder_without_agents_is_refused(folder: Path) -> None:
    """Most likely it is the wrong folder."""
    write(folder / "a.py", "x = 1\n")

    assert "defines no agent" in str(refused(folder))


def test_file_that_is_not_python_is_refused(folder: Path) -> None:
    """The message says what was expected."""
    assert "not a Python file" in str(refused(write(folder / "notes.txt", "hello")))


def test_file_with_a_dot_in_its_name_is_refused(folder: Path) -> None:
    """Python would read `a.b.py` as a module b inside a package a."""
    assert "has a dot in it" in str(refused(agent_file(folder / "a.b.py")))


def test_two_agents_with_the_same_task_name_are_refused(folder: Path) -> None:
    """The error names both files."""
    agent_file(folder / "a.py", agent="a", task="same")
    agent_file(folder / "b.py", agent="b", task="same")

    error = refused(folder)

    assert error.file == str(folder / "b.py")
    assert "a.py" in str(error)
    assert "'same'" in str(error)


def test_refused_folder_can_be_loaded_after_a_correction(folder: Path) -> None:
    """Also in the same process."""
    agent_file(folder / "a.py", agent="a", task="same")
    agent_file(folder / "b.py", agent="b", task="same")
    refused(folder)
    agent_file(folder / "b.py", agent="b", task="a_longer_name")

    assert names(load([str(folder)])) == ["a", "b"]


def test_missing_target_is_refused() -> None:
    """The command line has a default instead."""
    with raises_code("invalid-agent"):
        load([])


# -- watched files and built-in workers -----------------------------------------------------------


def test_watched_files_are_found_without_running_them(folder: Path) -> None:
    """A reload must notice the correction of a file that does not load."""
    bad = write(folder / "bad.py", "syntax error here")
    deep = write(folder / "inner" / "deep.py", "raise SystemExit")
    write(folder / ".hidden" / "no.py", "")
    write(folder / "venv" / "pyvenv.cfg", "")
    write(folder / "venv" / "no.py", "")

    assert source_files([str(folder), "missing.py"]) == [bad, deep]


def test_whole_package_of_a_module_is_watched(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent may import from all over its package."""
    init = write(folder / "watched_pkg" / "__init__.py", "raise SystemExit")
    file = write(folder / "watched_pkg" / "a.py", "")
    monkeypatch.chdir(folder)

    assert source_files(["watched_pkg.a:agent"]) == [init, file]


def test_built_in_workers_are_loaded_by_default() -> None:
    """`coordq worker` runs these if it has no target."""
    loaded = load([str(builtin_workers())])

    assert {"echo", "shell", "http", "audit"} <= set(names(loaded))


def test_object_of_a_folder_is_refused(folder: Path) -> None:
    """It is not clear which file would have it."""
    agent_file(folder / "echo.py")

    with raises_code("invalid-agent", match="a folder has no objects"):
        load([f"{folder}:agent"])


def test_subfolder_with_the_name_of_a_file_is_not_loaded(folder: Path) -> None:
    """Only files are."""
    agent_file(folder / "echo.py")
    (folder / "old.copy.py").mkdir()

    assert names(load([str(folder)])) == ["echo"]


def test_only_python_files_outside_caches_are_watched(folder: Path) -> None:
    """A log that the application writes must not restart it. A missing target has no files."""
    file = agent_file(folder / "echo.py")
    for ignored in ("app.log", "node_modules/tool.py", "__pycache__/old.py"):
        write(folder / ignored, "")

    assert source_files([str(folder), "no_such_module"]) == [file]
    assert application_folders(["no_such_module"]) == []


def test_neighbours_of_a_module_are_not_watched(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may lie among all installed libraries. Those of a file are, up to a limit."""
    file = agent_file(folder / "watched_module.py")
    neighbour = write(folder / "neighbour.py", "")
    monkeypatch.chdir(folder)

    assert source_files(["watched_module"]) == [file]
    monkeypatch.setattr(loader, "WATCHED_MAX", 1)
    assert source_files([str(file)]) == [neighbour]


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("compile('(', 'no such file', 'exec')", "SyntaxError"),
        ("raise SyntaxError('of a template')", "SyntaxError"),
        ("raise ModuleNotFoundError('install it')", "ModuleNotFoundError: install it"),
    ],
)
def test_error_without_a_place_of_its_own_is_reported_with_the_line_that_raised_it(
    folder: Path, monkeypatch: pytest.MonkeyPatch, code: str, error: str
) -> None:
    """A file below the current folder is shown by its relative path."""
    write(folder / "raises_at_import.py", f"\n{code}\n")
    monkeypatch.chdir(folder.parent)

    with raises_code("invalid-agent", match=f"': app/raises_at_import.py:2: {error}"):
        load([str(folder)])


@pytest.mark.usefixtures("folder")
def test_missing_part_of_a_built_in_module_is_reported() -> None:
    """It has no folder in which to look for the cause."""
    with raises_code("invalid-agent", match="No module named 'sys.tasks'"):
        load(["sys.tasks"])


def test_error_of_an_absolute_import_of_a_subfolder_shows_the_relative_one(folder: Path) -> None:
    """As for a file."""
    write(folder / "shared_folder" / "tools.py", "")
    write(folder / "uses_subfolder.py", "import shared_folder.tools")

    with raises_code("invalid-agent", match=r"from \. import shared_folder"):
        load([str(folder)])


def test_agent_from_a_factory_is_found_again_through_its_target(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The module that defines its handlers has no agent that an isolated process could load."""
    write(folder / "factory_of_agents.py", ECHO.format(agent="own", task="job"))
    made = """
        import coordq, factory_of_agents
        agent = coordq.Agent("made")
        agent.task(factory_of_agents.job.handler.fn)
    """
    file = write(folder / "uses_factory.py", made)
    monkeypatch.chdir(folder)

    for target, source in [("uses_factory.py", str(file)), ("uses_factory", "uses_factory")]:
        (agent,) = load([target])
        assert agent.handlers["job"].source == source


def test_files_of_the_current_folder_may_import_each_other_relatively(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They need a package for that, which they otherwise do not get."""
    write(folder / "_settings.py", "")
    write(
        folder / "relative_tasks.py", "from . import _settings" + ECHO.format(agent="a", task="t")
    )
    monkeypatch.chdir(folder)

    assert names(load(["relative_tasks.py"])) == ["a"]


def test_file_in_the_current_folder_does_not_hide_a_library(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folder comes last on the path then, and the file is loaded under another name."""
    agent_file(folder / "json.py")
    monkeypatch.chdir(folder)

    assert names(load(["json.py"])) == ["echo"]
    assert sys.path.index(str(folder)) > sys.path.index(str(Path(json.__file__).parents[1]))


def test_refused_file_of_the_current_folder_is_imported_anew(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has its own name in `sys.modules`, which must not keep the old code."""
    write(folder / "corrected_later.py", "")
    monkeypatch.chdir(folder)
    with raises_code("invalid-agent", match="defines no agent"):
        load(["corrected_later.py"])

    agent_file(folder / "corrected_later.py")

    assert names(load(["corrected_later.py"])) == ["echo"]


@pytest.mark.parametrize("target", ["storefront", "storefront.jobs", "./storefront"])
def test_a_package_without_agents_names_the_files_below_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    """The named files are targets that work."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    jobs = tmp_path / "storefront/jobs"
    jobs.mkdir(parents=True)
    for package in (jobs, jobs.parent):
        (package / "__init__.py").touch()
    source = "import coordq\nagent = coordq.Agent('mail')\n@agent.task\ndef send(): ...\n"
    (jobs / "mail.py").write_text(source)

    with pytest.raises(InvalidInput, match=r"have the tasks instead: storefront/jobs/mail\.py"):
        load([target])

    assert names(load(["storefront/jobs/mail.py"])) == ["mail"]
    for module in ("storefront", "storefront.jobs", "storefront.jobs.mail"):
        del sys.modules[module]


def test_tasks_in_a_subfolder_are_not_skipped_silently(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """They would wait in their queue, although the worker serves the folder above them."""
    agent_file(folder / "mail.py")
    billing = agent_file(folder / "billing/jobs.py", agent="billing", task="charge")

    load([str(folder), str(billing)])
    assert not caplog.text

    agent_file(folder / "reports/jobs.py", agent="reports", task="report")
    load([str(folder)])
    assert "does not include the tasks in these files" in caplog.text
    assert "reports/jobs.py" in caplog.text

"""Imports a worker's targets, and finds the agents in them.

A *target* is a file, a folder or a module. A file or module may be followed by `:object`.

`module_names.py` decides under which name a file is imported.

A target that cannot be loaded raises InvalidInput (invalid-agent) with the file, line and cause. A
failed load removes the target's modules and restores `sys.path`.
"""

from __future__ import annotations

import importlib
import logging
import os
import re
import runpy
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.machinery import PathFinder
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Final

import coordq
from coordq.base import features, settings
from coordq.base.json_fields import read_json
from coordq.base.module_paths import APP, import_root
from coordq.errors import CoordqError, InvalidInput, invalid_agent, is_error, suppress_errors
from coordq.work.handlers.agent import Agent, handlers_and_listeners
from coordq.work.handlers.default_client import check_worker_address, configured_options
from coordq.work.replay.files.databases import watch_sqlite

if TYPE_CHECKING:
    from coordq.work.handlers.handler import Handler
from coordq.work.worker.child.startup.declaration_checks import check_declarations
from coordq.work.worker.child.startup.module_names import add_to_path, module_name

WATCHED_MAX: Final = 5000
FOLDERS_MAX: Final = 2000
"""The maximum numbers of files and folders that `source_files` scans.

The limits are needed because a target may be a huge folder, such as `/`.
"""

DJANGO_TARGET: Final = "django"
"""The target that stands for all agents of a Django project."""

_HANDLER_DECORATOR: Final = re.compile(rb"^@[\w.]+\.(task|on)\b", re.MULTILINE)
_SUGGESTED_FILES_MAX: Final = 10

_log: Final = logging.getLogger("coordq.worker")


@dataclass(frozen=True, slots=True)
class _Target:
    """A parsed target: a path or a module, with an optional attribute.

    The Django project target has neither a path nor a module.
    """

    text: str
    path: Path | None
    module: str
    attribute: str

    @property
    def is_django_project(self) -> bool:
        return self.path is None and not self.module

    @property
    def folder(self) -> Path | None:
        """The folder that contains the target's files, or None for a module target."""
        if self.path is None:
            return None
        return self.path if self.path.is_dir() else self.path.parent

    @property
    def root(self) -> Path | None:
        """The application's folder for `sys.path`, or None. Used for file and folder targets."""
        folder = self.folder
        # Return None for coordq's bundled agents, so that they are not imported as the package
        # `workers`. The application may have its own package with that name.
        if folder is None or folder in _builtin_places():
            return None
        return import_root(folder)

    @property
    def files(self) -> list[Path]:
        """The files to import, in order. Empty for a module target."""
        if self.path is None:
            return []
        if not self.path.is_dir():
            return [self.path]
        alone = sorted(file for file in self.path.glob("*.py") if _is_auto_loaded(file))
        return [*self.path.glob("__init__.py"), *alone]


def load(targets: Sequence[str]) -> list[Agent]:
    """Imports every target and returns its agents, in order and each once.

    A target is a file (`app/crawl.py`), a folder (`./app`: each `.py` in it, except tests and
    names that start with `_`), a module (`app.crawl`), or a file or module with an
    object (`app/crawl.py:agent`). Like an import, loading the same place twice in one process
    gives the same objects. With DJANGO_SETTINGS_MODULE, Django is set up first.

    Raises:
        InvalidInput: With the code invalid-agent, for a target that does not exist, does not import
            or holds no agent, and for unrelated tasks of the same name. Its facts are `target`,
            `file`, `line` and `cause`. With the code url-conflict, if the import sets another Redis
            or namespace than this worker uses.
    """
    if not targets:
        raise invalid_agent("nothing to load: name a file, a folder or a module.", target="")
    watch_sqlite()  # The application may open a connection when it is imported.
    modules_before = set(sys.modules)
    path_before = list(sys.path)
    settings_before = settings.current_values()
    parsed = [_parse(text) for text in targets]
    try:
        importlib.invalidate_caches()  # the finder's listing may miss a file written a moment ago
        files = [file for target in parsed for file in target.files]
        for root in (Path.cwd(), *(target.root for target in parsed)):
            if root is not None:
                add_to_path(root, files)
        _import_calling_script()
        project = settings.django_settings_module()
        if project and find_spec("django"):
            with _explain_import_errors(project, _django_folder()):
                with features.loading:
                    from coordq.integrations.django.discovery import set_up
                set_up()
        agents = [agent for target in parsed for agent in _agents_of(target)]
        # Importing the targets may have loaded a .env file, so check any Redis URL or namespace
        # that has changed since.
        changed = dict(settings.current_values().items() - settings_before.items())
        check_worker_address(changed.get("URL"), changed.get("NAMESPACE"))
        for target in parsed:
            _warn_of_skipped_files(target)
        return distinct_agents(agents)
    except BaseException:
        # Remove the targets' new modules, so that a retry imports them again.
        folders = {target.folder for target in parsed}
        for name in sys.modules.keys() - modules_before:
            if name.startswith(APP) or any(_is_in(sys.modules[name], folder) for folder in folders):
                del sys.modules[name]
        sys.path[:] = path_before
        raise


def source_files(targets: Sequence[str]) -> list[Path]:
    """Returns the Python files to watch for changes, in order to reload the targets.

    They are found on disk without importing anything, so this works for targets that do not load
    (yet), and in a worker's parent process, which never runs the user's code. Targets that do not
    exist add nothing.
    """
    files: dict[Path, None] = {}
    for target in _parse_valid(targets):
        for file in _sources(target):
            files.setdefault(file)
            if len(files) >= WATCHED_MAX:
                return list(files)
    return list(files)


def application_folders(targets: Sequence[str]) -> list[str]:
    """Returns the folders from which the worker's target files and modules are imported."""
    roots = dict.fromkeys(target.root for target in _parse_valid(targets))
    return [str(root) for root in roots if root]


def builtin_workers() -> Path:
    """Returns the folder of coordq's bundled agents, in either an installed wheel or a checkout.

    Raises CoordqError (script-missing) if there is none, because the installation is incomplete.
    """
    for folder in _builtin_places():
        if (folder / "echo.py").is_file():
            return folder
    package = coordq.__path__[0]
    raise CoordqError(
        f"workers/ is not in {package}: install coordq again.", code="script-missing", place=package
    )


def _builtin_places() -> tuple[Path, Path]:
    package = Path(coordq.__path__[0]).resolve()
    return package / "workers", package.parent / "workers"


# -- Resolving the worker's import targets ---------------------------------------------------------


def _parse(text: str) -> _Target:
    """Parses a target as a path if that path exists, and otherwise as a module name."""
    if text == DJANGO_TARGET and settings.django_settings_module():
        return _Target(text, path=None, module="", attribute="")
    if ":" not in text or Path(text).exists():
        return _parse_place(text, text, "")
    place, _, attribute = text.rpartition(":")
    if not all(part.isidentifier() for part in attribute.split(".")):
        raise _load_error(text, f"{attribute!r} cannot be the name of an object")
    return _parse_place(text, place, attribute)


def _parse_valid(texts: Sequence[str]) -> Iterator[_Target]:
    for text in texts:
        with suppress_errors("invalid-agent"):
            yield _parse(text)


def _parse_place(text: str, place: str, attribute: str) -> _Target:
    """Parses `place`, the part of a target before `:attribute`, as a module or a path."""
    path = Path(place)
    is_module_name = bool(place) and all(part.isidentifier() for part in place.split("."))
    is_package = is_module_name and (path / "__init__.py").is_file()
    if is_package and path.resolve() not in _builtin_places():
        # Import a package by name instead of by path, because its own modules import it under that
        # name.
        return _Target(text, path=None, module=place, attribute=attribute)
    if place and path.exists():
        return _Target(text, path=_loadable(text, path, attribute), module="", attribute=attribute)
    if is_module_name and not place.endswith(".py"):
        return _Target(text, path=None, module=place, attribute=attribute)
    cause = "there is no such file or folder, and it cannot be the name of a module"
    raise _load_error(text, cause)


def _loadable(text: str, path: Path, attribute: str) -> Path:
    """Returns the absolute path of a folder or Python file, or raises InvalidInput."""
    if path.is_dir():
        if attribute:
            raise _load_error(text, "a folder has no objects; name the file that defines it")
    elif path.suffix != ".py":
        raise _load_error(text, "it is not a Python file (.py)")
    return path.resolve()


def _load_error(text: str, cause: str) -> InvalidInput:
    return invalid_agent(f"cannot load {text!r}: {cause}.", target=text, cause=cause)


# -- Importing the application's modules -----------------------------------------------------------


def _import_calling_script() -> None:
    """Imports the script that has called `run_worker`, if any, for its set-up."""
    if not (description := settings.get("WORKER_SCRIPT")):
        return
    caller = read_json(description)
    # `run_worker` has seen this call of `configure`, and its own arguments take precedence.
    configured_options.update(caller["configured"])
    own_arguments = sys.argv
    sys.argv = caller["argv"]  # The script may parse its arguments outside its guard.
    script = Path(sys.argv[0])
    try:
        if script.suffix == ".py" and "." not in script.stem:
            # Import the script like a target, since it may be one too.
            root = import_root(script.parent)
            add_to_path(root or script.parent, [script])
            _import_file(str(script), script, root)
        else:
            with _explain_import_errors(str(script), script.parent):
                runpy.run_path(str(script))
    finally:
        sys.argv = own_arguments


def _agents_of(target: _Target) -> list[Agent]:
    """Imports a target, prepares its handlers, and returns its agents."""
    modules = list(_modules(target))
    agents = [agent for module in modules for agent in _agents_in(module)]
    if target.attribute:
        agents = [_named(target, modules[0])]
    if target.is_django_project:
        with _explain_import_errors(target.text, _django_folder()):
            with features.loading:
                from coordq.integrations.django.discovery import discover_agents
            agents = discover_agents()
        if not agents:
            raise _load_error(target.text, "no app in INSTALLED_APPS has a tasks.py with an agent")
    if not agents:
        cause = "it defines no agent (write agent = Agent('name'), or import your agent there)"
        raise _load_error(target.text, cause + _files_hint(target))
    handlers = [handler for agent in agents for handler in handlers_and_listeners(agent)]
    if not handlers:
        cause = "its agents have no tasks (@agent.task) and no listeners"
        raise _load_error(target.text, cause + _files_hint(target))
    for handler in handlers:
        handler.source = _source_of(handler, target)
        _prepare(handler)
    return agents


def _agents_in(module: ModuleType) -> list[Agent]:
    # Avoid isinstance(), which would force lazy objects such as Django's to be evaluated.
    return [value for value in vars(module).values() if issubclass(type(value), Agent)]


def _source_of(handler: Handler, target: _Target) -> str:
    """Returns the file or module that an isolated process must import to load a handler.

    This is the handler's own module if that module contains its agent, and otherwise `target`.
    """
    module = sys.modules.get(handler.original.__module__)
    if module is None or not any(agent is handler.agent for agent in _agents_in(module)):
        return str(target.path) if target.path else target.text
    if module.__name__.startswith(APP) or _is_in(module, target.folder):
        return str(module.__file__)
    return module.__name__


def _is_in(module: ModuleType, folder: Path | None) -> bool:
    file = getattr(module, "__file__", None)
    return isinstance(file, str) and Path(file).parent == folder


def _named(target: _Target, module: ModuleType) -> Agent:
    """Returns the agent that a target such as `myapp.tasks:agent` names after the colon."""
    value: object = module
    for part in target.attribute.split("."):
        value = getattr(value, part, None)
    if isinstance(value, Agent):
        return value
    problem = "does not exist" if value is None else f"is {type(value).__name__}, not an Agent"
    raise _load_error(target.text, f"{target.attribute!r} {problem}")


def _modules(target: _Target) -> Iterator[ModuleType]:
    if target.module:
        yield _import_module(target)
    root = target.root
    for file in target.files:
        yield _import_file(target.text, file, root)


def _is_auto_loaded(file: Path) -> bool:
    """Returns whether to import this file when the worker's target is a folder.

    Private, test and set-up files are skipped.
    """
    stem = file.stem
    if stem.startswith(("_", ".", "test_")) or stem.endswith("_test"):
        return False
    return stem not in {"conftest", "setup"} and file.is_file()


def _import_file(text: str, file: Path, root: Path | None) -> ModuleType:
    if "." in file.stem:
        raise _load_error(text, f"the name {file.name!r} has a dot in it; rename the file")
    with _explain_import_errors(text, file.parent):
        return importlib.import_module(module_name(file, root))


def _import_module(target: _Target) -> ModuleType:
    here = str(Path.cwd())
    place = _module_place(target.module)
    if place is None and target.module.partition(".")[0] not in sys.modules:
        raise _load_error(target.text, f"there is no file, folder or module of this name in {here}")
    with _explain_import_errors(target.text, place):
        return importlib.import_module(target.module)


# -- Explaining import errors ----------------------------------------------------------------------


@contextmanager
def _explain_import_errors(text: str, folder: Path | None) -> Iterator[None]:
    """Logs the traceback of a failed import, and raises an InvalidInput that summarizes it."""
    try:
        yield
    except (Exception, SystemExit) as error:
        if is_error(error, "url-conflict"):
            raise
        frames = _application_frames(error)
        _log.error("importing %r has failed", text, exc_info=(type(error), error, frames))
        file, line = _place_of(error, folder)
        cause = str(error) if is_error(error, "invalid-agent") else _one_line(error)
        cause += _relative_hint(error, folder)
        where = f"{_short(file)}:{line}: " if file else ""
        message = f"cannot load {text!r}: {where}{cause}"
        raise invalid_agent(message, target=text, file=file, line=line, cause=cause) from error


def _prepare(handler: Handler) -> None:
    """Prepares a handler, and adds its file and line to any invalid-agent error."""
    try:
        handler.prepare()
    except InvalidInput as error:
        if not is_error(error, "invalid-agent"):
            raise
        file, line = _defined_at(handler)
        message = f"{_short(file)}:{line}: {error}"
        raise invalid_agent(message, file=file, line=line, cause=str(error)) from error


def _application_frames(error: BaseException) -> TracebackType | None:
    """Returns a traceback without its first frames, which belong to this module and importlib."""
    frames = error.__traceback__
    while frames is not None:
        module = frames.tb_frame.f_globals.get("__name__", "")
        if module != __name__ and module.partition(".")[0] != "importlib":
            break
        frames = frames.tb_next
    return frames


def _one_line(error: BaseException) -> str:
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {error.msg}"
    return traceback.format_exception_only(error)[-1].strip()


def _place_of(error: BaseException, folder: Path | None) -> tuple[str, int]:
    """Returns the file and line of a syntax error, or of the last frame inside `folder`."""
    if isinstance(error, SyntaxError) and error.filename and os.path.isfile(error.filename):  # noqa: PTH113
        return error.filename, error.lineno or 0
    frames = traceback.extract_tb(error.__traceback__)
    for frame in reversed(frames):
        if folder and Path(frame.filename).is_relative_to(folder):
            return frame.filename, frame.lineno or 0
    return "", 0


def _relative_hint(error: BaseException, folder: Path | None) -> str:
    """Returns a hint if a sibling file was imported without the required relative import."""
    if not isinstance(error, ModuleNotFoundError) or folder is None or not error.name:
        return ""
    neighbour = folder / error.name.partition(".")[0]
    if not (neighbour.is_dir() or neighbour.with_suffix(".py").is_file()):
        return ""
    return f" (for a file beside this one write: from . import {neighbour.name})"


def _files_hint(target: _Target) -> str:
    """Returns an error hint that lists the files with tasks in the target package or folder."""
    place = _module_place(target.module) if target.module else target.path
    files = _files_with_tasks(place) if place else []
    if not files:
        return ""
    return (
        ". A worker does not search the modules of a package, or subfolders. Name the files that "
        f"have the tasks instead: {_list_files(files)}"
    )


def _warn_of_skipped_files(target: _Target) -> None:
    """Logs the files below a folder or package that have tasks, but were not imported."""
    package_folders = getattr(sys.modules.get(target.module), "__path__", ())
    place = next(map(Path, package_folders), target.path)
    files = _files_with_tasks(place) if place and not target.attribute else []
    if not files:
        return
    # getattr() on a lazy module could start an import, so this reads only ordinary modules.
    modules = [one for one in sys.modules.copy().values() if type(one) is ModuleType]
    imported = {vars(module).get("__file__") for module in modules}
    if skipped := [file for file in files if str(file) not in imported]:
        _log.warning(
            "%r does not include the tasks in these files, unless you name them too: %s",
            target.text,
            _list_files(skipped),
        )


def _files_with_tasks(folder: Path) -> list[Path]:
    """Returns the files in and below a folder that seem to define tasks, except for tests."""
    files = []
    for file in _python_files(folder):
        with suppress(OSError):
            is_loadable = _is_auto_loaded(file) or file.stem == "__init__"
            if is_loadable and _HANDLER_DECORATOR.search(file.read_bytes()):
                files.append(file)
    return files


def _list_files(files: Sequence[Path]) -> str:
    return " ".join(_short(str(file)) for file in files[:_SUGGESTED_FILES_MAX])


def _short(file: str) -> str:
    return os.path.relpath(file) if Path(file).is_relative_to(Path.cwd()) else file


# -- Collecting agents from modules ----------------------------------------------------------------


def distinct_agents(agents: list[Agent]) -> list[Agent]:
    """Returns each agent once. Raises InvalidInput if one worker cannot run them as declared."""
    unique = list({id(agent): agent for agent in agents}.values())
    by_name: dict[str, list[Handler]] = {}
    for agent in unique:
        for handler in handlers_and_listeners(agent):
            for other in by_name.setdefault(handler.name, []):
                if not _is_same_task(other, handler):
                    raise _clash(other, handler)
            by_name[handler.name].append(handler)
    check_declarations(unique)
    return unique


def _is_same_task(first: Handler, second: Handler) -> bool:
    """Returns whether two handlers share a task name deliberately rather than by accident."""
    if first.agent.name == second.agent.name:
        return False
    if first.original.__code__ is second.original.__code__:
        return True
    have_profiles = all(one.agent.role or one.agent.capabilities for one in (first, second))
    first.prepare()
    second.prepare()
    # Both functions must require the same arguments, because a task that is enqueued without a role
    # or capabilities can go to either agent.
    return have_profiles and set(first.signature.required) == set(second.signature.required)


def _clash(first: Handler, second: Handler) -> InvalidInput:
    file, line = _defined_at(second)
    first_file, first_line = _defined_at(first)
    there = f"{first_file}:{first_line}"
    cause = f"{second.name!r} is already defined by agent {first.agent.name!r} at {there}"
    return invalid_agent(
        f"{_short(file)}:{line}: {cause}; give one of them another name. Two agents can share a "
        "task's name if they use the same function, or if each has a role or capabilities and both "
        "functions require the same arguments.",
        file=file,
        line=line,
        cause=cause,
        task=second.name,
    )


def _defined_at(handler: Handler) -> tuple[str, int]:
    code = handler.original.__code__
    return code.co_filename, code.co_firstlineno


# -- Finding the application's source files --------------------------------------------------------


def _module_place(module: str) -> Path | None:
    """Returns the file or folder of a module's top-level package, found without importing it."""
    top = module.partition(".")[0]
    spec = PathFinder.find_spec(top, [str(Path.cwd()), *sys.path])
    if spec is None:
        return None
    if spec.submodule_search_locations:
        return Path(next(iter(spec.submodule_search_locations)))
    return Path(spec.origin) if spec.origin else None


def _django_folder() -> Path | None:
    """Returns the folder from which Django's settings are imported: usually that of `manage.py`."""
    place = _module_place(settings.django_settings_module())
    return place.parent if place else None


def _sources(target: _Target) -> Iterator[Path]:
    """Yields a target's source files. For a single file, also yields its sibling files."""
    if target.is_django_project:
        place = _django_folder()
    elif target.module:
        place = _module_place(target.module)
    else:
        place = target.path
    if place is None:
        return
    if place.is_file():
        yield from sorted(place.parent.glob("*.py")) if target.path else [place]
    else:
        yield from _python_files(place)


def _python_files(top: Path) -> Iterator[Path]:
    """Yields the user's Python files in and below a folder."""
    for folder, subfolders, names in islice(os.walk(top), FOLDERS_MAX):
        subfolders[:] = sorted(name for name in subfolders if _is_source(folder, name))
        yield from (Path(folder, name) for name in sorted(names) if name.endswith(".py"))


def _is_source(folder: str, name: str) -> bool:
    """Returns whether a subfolder may hold the user's code, unlike a cache or a virtualenv."""
    if name in {"__pycache__", "node_modules"} or name.startswith("."):
        return False
    return not Path(folder, name, "pyvenv.cfg").exists()

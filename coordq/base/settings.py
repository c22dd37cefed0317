"""The only module that reads the environment. Every setting is named `COORDQ_<NAME>`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

PREFIX = "COORDQ_"
SETTINGS = {
    "URL": "The address of Redis. Defaults to `embedded://`. An empty value is an error.",
    "NAMESPACE": "Separates applications that share a Redis. Defaults to `main`.",
    "PROJECT": "The folder whose embedded server is used. Defaults to the current project.",
    "REDIS_BINARY": "The `redis-server` to embed. Defaults to the system's, else the bundled one.",
    "REDIS_TIMEOUT": "Seconds for which a command retries an unreachable Redis. Usually 3.",
    "JSON": "Makes commands print JSON.",
    "DEBUG": "Makes commands print the traceback of an error.",
    "WORKER_TARGETS": "The files or modules that `coordq worker` loads. Defaults to `./workers`.",
    "WORKER_SCRIPT": "Set by `run_worker`, so that a worker's children import the calling script.",
    "RQ_WORKER_QUEUES": "The queues of RQ that `coordq rq worker` serves.",
    "RELEASE": "The version of your code in the history of tasks. Defaults to a hash of the code.",
    "MAX_DEPTH": "How deeply a worker lets child tasks be nested. Defaults to 100.",
    "TOKEN": "A bearer token with the scope `write` for coordq's HTTP servers.",
    "TENANT": "The tenant of code outside tasks. A worker sets it for a task's subprocesses.",
    "BLOB_URL": "The folder or S3 bucket for large values. An embedded server has a folder.",
    "WORKSPACE_DIR": (
        "Where the workspaces of tasks are created. Defaults to the temporary folder. It must be "
        "an absolute path on a local file system, and the same on all workers."
    ),
    "CONSENSUS": "The address of etcd. Without it, consensus uses the namespace's Redis.",
    "CONSENSUS_PASSWORD": "The password of etcd, if its address has `***` in its place.",
    "GOSSIP": "The gossip members to join. Defaults to those that are registered in Redis.",
    "GOSSIP_KEY": "The key that encrypts gossip.",
    "GOSSIP_KEY_FILE": "A file with that key. It takes precedence over `COORDQ_GOSSIP_KEY`.",
    "GOSSIP_SLOWDOWN": (
        "Multiplies the intervals of gossip, for large fleets. 1 (default) to 100. With 4, "
        "members send a quarter as many packets, and news of a death takes four times as long. So "
        "do a client's first broadcast, leaving, and the five seconds before a member counts as "
        "dead. Tasks are recovered as fast as before. You can change the factor in a rolling "
        "restart, but expect more false suspicions until all members use the same one."
    ),
    "JUDGES_FILE": "The signed list of judges. Without it, the list is kept in etcd.",
    "OPERATOR_PUBLIC_KEY": "The key that must have signed the list of judges.",
    "MEMORY_STORE": "Where long-term memory is kept: a Postgres or SQLite URL, or `redis`.",
    "MEMORY_EMBEDDER": "How memory is searched: `semantic`, a model name, `lexical` or `none`.",
    "ROUTING_EMBEDDER": "How texts are routed: `semantic` (default), a model name or `lexical`.",
    "SEMANTIC_MODEL": (
        "A fastembed model or a folder. Defaults to `Xenova/all-MiniLM-L6-v2`. On a machine "
        "without a network, name a folder with `onnx/model.onnx` and the tokenizer's files."
    ),
    "LUA_DIR": "A folder from which to load the Lua scripts, for coordq's own tests.",
}
"""The description of each setting.

Most environment variables that mirror a command-line option are not listed here.
"""
OTHER_SERVERS = ("BLOB_URL", "CONSENSUS", "GOSSIP", "MEMORY_STORE")
"""The settings that point to servers other than Redis. `coordq.testing` unsets them."""
PROJECT_FILES = ("pyproject.toml", "setup.py", "manage.py", "fleet.toml", ".git")
"""The files that mark the root folder of a project."""
_GIVEN_URL = "_COORDQ_GIVEN_URL"
"""The variable that holds the user's own COORDQ_URL in a process to which coordq gives another."""
pinned: dict[str, str | None] = {}
"""Settings that the application cannot change. A rehearsal pins its private Redis here."""


def get(name: str, default: str | None = None) -> str | None:
    """Returns the value of `COORDQ_<name>`, or `default` when it is unset or empty."""
    return pinned.get(name, os.environ.get(PREFIX + name)) or default


def current_values() -> dict[str, str]:
    """Returns the values of all SETTINGS that are set."""
    return {name: value for name in SETTINGS if (value := get(name))}


def is_unset(name: str) -> bool:
    """Returns whether `COORDQ_<name>` is undefined. An empty value counts as defined."""
    return PREFIX + name not in os.environ


def is_empty(name: str) -> bool:
    """Returns whether `COORDQ_<name>` is set to nothing, as by `COORDQ_URL=$UNSET`."""
    return os.environ.get(PREFIX + name) == ""


def drop_service_addresses() -> None:
    """Removes Kubernetes service variables that would be mistaken for a command's `--port`.

    For a Service named coordq-dashboard, each pod gets COORDQ_DASHBOARD_PORT=tcp://10.0.0.1:8075.
    Other variables, such as COORDQ_DASHBOARD_SERVICE_HOST, clash with no option and are kept.
    """
    for name, value in list(os.environ.items()):
        is_port = name.startswith(PREFIX) and name.endswith("_PORT")
        if is_port and value.startswith(("tcp://", "udp://", "sctp://")):
            del os.environ[name]


def is_in_kubernetes() -> bool:
    """Returns whether this process runs in a pod."""
    return "KUBERNETES_SERVICE_HOST" in os.environ


def shell_directory() -> str:
    """Returns $PWD, the working directory with its symlinks unresolved, or "" if it is unset."""
    return os.environ.get("PWD", "")


def rq_url() -> str | None:
    """Returns RQ_REDIS_URL, by which RQ's own commands find their Redis."""
    return os.environ.get("RQ_REDIS_URL") or None


def django_settings_module(chosen: str = "") -> str:
    """Returns DJANGO_SETTINGS_MODULE, or "".

    If `chosen` is given, the variable is set to it first, so that child processes inherit it.
    """
    if chosen:
        os.environ["DJANGO_SETTINGS_MODULE"] = chosen
    return os.environ.get("DJANGO_SETTINGS_MODULE", "")


def flask_app() -> str:
    """Returns FLASK_APP, which tells the `flask` command where the app is, or "" if unset."""
    return os.environ.get("FLASK_APP", "")


def rq_key_prefix() -> str:
    """Returns RQ_KEY_PREFIX, the prefix of RQ 3's Redis keys."""
    return os.environ.get("RQ_KEY_PREFIX") or "rq"


def wants_traces() -> bool:
    """Returns whether the OTEL_* variables configure a span exporter and do not disable coordq."""
    named = ("TRACES_EXPORTER", "EXPORTER_OTLP_ENDPOINT", "EXPORTER_OTLP_TRACES_ENDPOINT")
    return (
        any(map(_otel, named))
        and bool(trace_exporters())
        and _otel("SDK_DISABLED") != ["true"]
        and "coordq" not in _otel("PYTHON_DISABLED_INSTRUMENTATIONS")
    )


def trace_exporters() -> list[str]:
    """Returns the entry points of the span exporters that the OTEL_* variables ask for."""
    protocol = _otel("EXPORTER_OTLP_TRACES_PROTOCOL") or _otel("EXPORTER_OTLP_PROTOCOL")
    otlp = "otlp_proto_grpc" if protocol == ["grpc"] else "otlp_proto_http"
    names = _otel("TRACES_EXPORTER") or ["otlp"]
    return [otlp if name == "otlp" else name for name in names if name != "none"]


def _otel(name: str) -> list[str]:
    """Returns the comma-separated values of `OTEL_<name>`, in lower case."""
    return os.environ.get(f"OTEL_{name}", "").lower().replace(",", " ").split()


def project_folder() -> Path:
    """Returns the root folder of the current project. Each project has its own embedded server.

    COORDQ_PROJECT takes precedence. Otherwise the search goes up from the working directory to the
    first folder that contains one of PROJECT_FILES, stopping before the home directory. The
    fallback is the working directory. A folder in a git worktree is mapped to the main checkout.

    Raises OSError if the working directory has been deleted.
    """
    if chosen := get("PROJECT"):
        return Path(chosen).expanduser().resolve()
    here = Path.cwd()
    home = Path(os.environ.get("HOME", "/")).resolve()
    for folder in (here, *here.parents):
        # Stop at the home directory. A git repository there, as used for dotfiles, would otherwise
        # make unrelated folders count as one project.
        if folder == home:
            break
        if any(os.path.lexists(folder / name) for name in PROJECT_FILES):
            return _in_main_checkout(folder)
    return here


def _in_main_checkout(folder: Path) -> Path:
    """Maps a folder in a linked git worktree to the same folder in the main checkout.

    Any other folder is returned unchanged. This reads the files described in
    gitrepository-layout(5), because running git is slower and git may not be installed.
    """
    for top in (folder, *folder.parents):
        if not os.path.lexists(top / ".git"):
            continue
        try:
            git_dir = top / _read_text(top / ".git").removeprefix("gitdir: ")
            common_dir = (git_dir / _read_text(git_dir / "commondir")).resolve()
            return _main_checkout(common_dir) / folder.relative_to(top)
        # In a linked worktree, `.git` and `commondir` are both readable files. So this is not a
        # linked worktree.
        except OSError, ValueError:
            break
    return folder


def _main_checkout(common_dir: Path) -> Path:
    """Returns a repository's main checkout, or the repository itself if it is bare."""
    if common_dir.name == ".git":
        return common_dir.parent
    for line in _read_text(common_dir / "config").splitlines():
        name, _, value = line.partition("=")
        if name.strip() == "worktree":  # Submodules store their checkout path in `core.worktree`.
            return (common_dir / value.strip()).resolve()
    return common_dir


def _read_text(path: Path) -> str:
    return os.fsdecode(path.read_bytes()).strip()


def variables() -> dict[str, str]:
    """Returns a copy of our environment."""
    return dict(os.environ)


def environment(**changes: str) -> dict[str, str]:
    """Returns a copy of the environment for a child process, with `changes` applied.

    PYTHONPATH is extended if coordq runs from a checkout that is not installed. COORDQ_PROJECT is
    set, so that the child uses the same embedded server from any working directory.
    """
    values = dict(os.environ)
    values.setdefault(_GIVEN_URL, get("URL") or "")
    with suppress(OSError):
        values["COORDQ_PROJECT"] = str(project_folder())
    values |= changes
    package_parent = Path(__file__).resolve().parents[2]
    # Add coordq's checkout to PYTHONPATH only if the checkout is on our own `sys.path`. An editable
    # install does not need the entry. Adding it anyway could make the checkout's `workers` package
    # shadow a user's package of the same name.
    on_path = False
    with suppress(OSError):
        on_path = any(Path(folder).resolve() == package_parent for folder in sys.path)
    is_installed = package_parent.name in {"site-packages", "dist-packages"}
    if on_path and not is_installed:
        entries = [values.get("PYTHONPATH"), str(package_parent)]
        values["PYTHONPATH"] = os.pathsep.join(filter(None, entries))
    return values


def override_variables(values: Mapping[str, str]) -> dict[str, str]:
    """Returns environment variables that override these settings for a child process.

    Each setting's previous value is also passed, as `COORDQ_REPLACED_<name>`, so that Django's
    settings do not undo the override.
    """
    variables = {PREFIX + name: value for name, value in values.items()}
    for name, value in values.items():
        old = get(name)
        if old and old != value:
            variables[f"{PREFIX}REPLACED_{name}"] = old
    return variables


def set_given_url(url: str) -> None:
    """Records that the application has put this COORDQ_URL into the environment itself."""
    os.environ[_GIVEN_URL] = url


def take_given_url() -> str:
    """Returns COORDQ_URL as it was before coordq set it for this process, and forgets it."""
    return os.environ.pop(_GIVEN_URL, get("URL") or "")


def export(name: str, value: str) -> None:
    """Sets `COORDQ_<name>` for this process and the children that it starts."""
    os.environ[PREFIX + name] = value


def unset(name: str) -> None:
    """Removes `COORDQ_<name>` for this process and the children that it starts."""
    os.environ.pop(PREFIX + name, None)


@contextmanager
def overridden(values: Mapping[str, str | None]) -> Iterator[None]:
    """Overrides settings within the block, for tests. A value of None unsets the setting."""
    before = {name: os.environ.get(PREFIX + name) for name in values}
    _set_all(values)
    try:
        yield
    finally:
        _set_all(before)


def _set_all(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            unset(name)
        else:
            export(name, value)


@contextmanager
def for_children(values: Mapping[str, str]) -> Iterator[None]:
    """Sets these COORDQ_* variables for child processes that are started within the block.

    Also adds `sys.path` to PYTHONPATH, except for the interpreter's own folders, because a child
    process may run a different Python.
    """
    before = dict(os.environ)
    standard_library = Path(os.__file__).parent
    python_path = []
    for entry in sys.path:
        if str(entry).endswith("-packages"):
            continue
        folder = Path(entry).absolute()
        if folder.exists() and not folder.is_relative_to(standard_library):
            python_path.append(str(folder))
    if before.get("PYTHONPATH"):
        python_path.append(before["PYTHONPATH"])
    os.environ.setdefault(_GIVEN_URL, get("URL") or "")
    _set_all(values)
    os.environ["PYTHONPATH"] = os.pathsep.join(python_path)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)

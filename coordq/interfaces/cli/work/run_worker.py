"""`coordq.run_worker`, which runs the command `coordq worker` from Python."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from coordq.base import settings
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidOption
from coordq.work.handlers import default_client
from coordq.work.handlers.agent import Agent, handlers_and_listeners
from coordq.work.handlers.catalog_entry import module_of


def run_worker(*targets: Agent | str | os.PathLike[str], **options: Any) -> None:
    """Runs a worker, as `coordq worker` does, and returns when the worker has stopped.

        if __name__ == "__main__":
            coordq.run_worker(agent, concurrency=32, queues=["mail", "default"])

    The worker handles SIGTERM and Ctrl-C, so call this function from the main thread. Tasks run in
    child processes, which import the calling script and the targets themselves, so the script's
    set-up outside the guard applies to the tasks. The worker connects to the same Redis as `delay`,
    unless you pass `url` or `namespace`.

    Without the guard, the worker stops with an error. Set up logging and Sentry outside the guard,
    but open ports and enqueue tasks inside it. If the script configures the root logger, that
    replaces `log_level` and `log_format`. With `python -m`, the children import a package's main
    module only if that package has one of the targets.

    The worker cannot run inside a web server. In tests, use the fixture `coordq_worker`.

    Args:
        *targets: Agents, or the files, folders and modules that define them. An agent must be a
            global variable in each module that has one of its tasks. Defaults to `./workers`.
        **options: The options of `coordq worker`, with underscores, such as `processes=4`,
            `burst=True` or `drain_timeout=60`. Durations are seconds. `queues` is a list of names
            or a dict of weights, and `label` is a dict.

    Raises:
        InvalidOption: A target or an option is not valid, or the caller cannot host a worker.
        SystemExit: The worker failed, for example while importing the targets. Its log says why.
        CoordqError: Any error of `coordq.connect`.
    """
    from coordq.interfaces.cli.work.worker import worker_command

    _check_caller()
    known = {str(one.name): one for one in worker_command.params if isinstance(one, click.Option)}
    words = []
    for name, value in options.items():
        if name not in known:
            hint = did_you_mean(name, known) or ". See `coordq worker --help`."
            raise InvalidOption(f"run_worker() has no option {name!r}{hint}", option=name)
        words += _option_words(known[name], value)
    places: list[str] = []
    for target in targets:
        places += _agent_targets(target) if isinstance(target, Agent) else [os.fspath(target)]
    words += "--", *places
    defaults = default_client.connect_defaults()
    names = ("url", "namespace", "consensus")
    exported = {name.upper(): defaults[name] for name in names if defaults.get(name)}
    exported["WORKER_SCRIPT"] = _calling_script(places)
    settings.drop_service_addresses()
    try:
        with settings.for_children(exported):
            prefix = f"{settings.PREFIX}WORKER"
            exit_code = worker_command.main(words, standalone_mode=False, auto_envvar_prefix=prefix)
    except click.UsageError as error:
        raise InvalidOption(error.format_message()) from None
    if exit_code:
        raise SystemExit(exit_code)


def _check_caller() -> None:
    if default_client.worker_options:
        raise InvalidOption(
            "run_worker() was called inside a worker, which imports your script again. In the file "
            'that you run, start the program under `if __name__ == "__main__":`.'
        )
    has_event_loop = False
    with suppress(RuntimeError):
        has_event_loop = asyncio.get_running_loop() is not None
    if has_event_loop or threading.current_thread() is not threading.main_thread():
        raise InvalidOption(
            "run_worker() needs the main thread, without a running event loop. Start the worker as "
            "a process of its own, or use coordq.testing.InProcessWorker in a test."
        )


def _calling_script(targets: list[str]) -> str:
    """Describes the program's script as JSON, or returns "" if children must not import it."""
    main = sys.modules["__main__"]
    script = Path(getattr(main, "__file__", ""))
    if not script.is_file():
        return ""
    # `python -m tool` runs somebody else's __main__.py, which often has no guard.
    if script.name == "__main__.py" and (package := main.__package__):
        packages = {re.split(r"[./:]", target)[0] for target in targets}
        if package.partition(".")[0] not in packages:
            return ""
    argv = [str(script.resolve()), *sys.argv[1:]]
    return json.dumps({"argv": argv, "configured": default_client.configured_options})


def _option_words(option: click.Option, value: Any) -> list[str]:
    """Converts the value of a keyword argument to command-line arguments for `option`."""
    if value is None:
        return []
    if option.is_flag:
        return option.opts[:1] if value else option.secondary_opts[:1]
    if isinstance(value, Mapping) and option.multiple:
        texts = [f"{key}={item}" for key, item in value.items()]
    elif isinstance(value, Mapping):
        texts = [",".join(f"{queue}:{weight}" for queue, weight in value.items())]
    elif isinstance(value, list | tuple):
        texts = [",".join(value)]
    else:
        texts = [str(value.total_seconds() if isinstance(value, timedelta) else value)]
    return [f"{option.opts[0]}={text}" for text in texts]


def _agent_targets(agent: Agent) -> list[str]:
    """Returns the worker targets that load an agent, in the form `module:variable`.

    There is one target for each module that defines any of the agent's tasks or listeners.
    """
    if not handlers_and_listeners(agent):
        raise InvalidOption(f"Agent {agent.name!r} has no tasks. Import their modules first.")
    targets = []
    for name in dict.fromkeys(map(module_of, handlers_and_listeners(agent))):
        module_globals = vars(sys.modules[name]) if name in sys.modules else {}
        variables = [variable for variable, value in module_globals.items() if value is agent]
        if not variables or "__file__" not in module_globals:
            raise InvalidOption(
                f"A worker's child process cannot import agent {agent.name!r} from module {name}. "
                "Pass the names of the modules that define the agent and its tasks instead, as in "
                'run_worker("shop.tasks").'
            )
        place = module_globals["__file__"] if name == "__main__" else name
        targets.append(f"{place}:{variables[0]}")
    return targets

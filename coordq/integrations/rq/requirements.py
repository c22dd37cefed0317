"""Checks that RQ's jobs can run here, before a worker starts its children."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict
from importlib import import_module, metadata

from coordq.base.settings import rq_key_prefix
from coordq.engine.redis_url import parse
from coordq.errors import InvalidSetting, RedisUnreachable, missing_extra
from coordq.integrations.rq.connection import check_rq_address
from coordq.work.worker.rq_settings import RQSettings
from coordq.work.worker.settings import WorkerSettings


def check_settings(settings: WorkerSettings) -> None:
    """Raises InvalidSetting if no supported rq is installed, or RQ cannot use the server."""
    check_rq_installed()
    check_rq_address(parse(settings.url))


def ask_project(rq: RQSettings, given_url: str | None, namespace: str | None) -> str | None:
    """Returns the Redis URL of a Django or Flask project's RQ queues. See `find_url`.

    The project is loaded in a subprocess. Raises InvalidSetting or RedisUnreachable.
    """
    rq.check()
    check_rq_installed()
    command = [sys.executable, "-P", "-m", "coordq.integrations.rq.worker.find_redis"]
    request = json.dumps({"rq": asdict(rq), "where": [given_url, namespace]})
    process = subprocess.run(command, input=request, stdout=subprocess.PIPE, text=True, check=False)
    if not process.stdout:
        raise InvalidSetting(
            f"The process that loads {rq.django or rq.flask} has ended with code "
            f"{process.returncode}. See its output above."
        )
    answer = json.loads(process.stdout)
    if "message" in answer:
        if answer["code"] == RedisUnreachable.code:
            raise RedisUnreachable(answer["message"])
        raise InvalidSetting(answer["message"])
    url: str | None = answer["url"]
    return url


def check_rq_installed() -> None:
    """Raises InvalidSetting if rq>=2.12,<4 is not installed, or if rq ignores RQ_KEY_PREFIX."""
    try:
        version = metadata.version("rq")
    except metadata.PackageNotFoundError:
        raise missing_extra("RQ's jobs need the package rq", "rq") from None
    numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdigit())
    if not (2, 12) <= numbers < (4,):
        raise missing_extra(f"rq {version} is installed, and coordq needs rq>=2.12,<4", "rq")
    if rq_key_prefix() == "rq":
        return  # Avoid importing rq into the worker's parent unless needed.
    # `coordq why`, `list` and `top` find RQ's keys through RQ_KEY_PREFIX, without importing rq. If
    # rq ignored the variable, they would read the wrong keys.
    try:
        used = getattr(import_module("rq.defaults"), "RQ_KEY_PREFIX", "rq")
    except ValueError as error:
        raise InvalidSetting(f"{error}.") from None
    if used != rq_key_prefix():
        raise InvalidSetting(
            f"RQ_KEY_PREFIX is {rq_key_prefix()!r}, but rq {version} ignores it, and its keys "
            f"begin with {used!r}. Unset the variable, or use rq 3 here and in the producers."
        )

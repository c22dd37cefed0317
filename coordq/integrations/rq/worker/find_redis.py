"""A script that loads a Django or Flask project, and prints the Redis URL of its RQ queues.

The worker's parent process needs that URL, but never imports the user's code. It therefore runs
this script in a subprocess (see `requirements.ask_project`).
"""

from __future__ import annotations

import json
import os
import sys

from coordq.base.settings import rq_url
from coordq.engine.sync_engine import open_engine
from coordq.errors import CoordqError, InvalidSetting
from coordq.integrations.rq.connection import (
    RedisError,
    check_rq_keys,
    check_same_database,
    compare_databases,
    open_rq_redis,
    url_of,
)
from coordq.integrations.rq.worker import application, frameworks
from coordq.work.worker.rq_settings import RQSettings


def find_url(settings: RQSettings, given_url: str | None, namespace: str | None) -> str | None:
    """Returns the Redis URL that the worker should use for a project's RQ queues.

    This is `given_url` if set, and otherwise the URL of the first queue. If there is neither, the
    result is None.

    Raises InvalidSetting if any queue is in another database, and InvalidOption if the project
    cannot be loaded. Errors from `open_engine` are passed on.
    """
    application.preload(settings)
    option = "--django" if settings.django else "--flask"
    read = frameworks.django_queues if settings.django else frameworks.flask_queues
    project = settings.django or settings.flask
    queues = application.load(option, project, lambda _: read(settings)) or []
    url = url_of(queues[0].connection) if queues and given_url is None else given_url
    if url is None:
        return None
    with open_engine(url, namespace=namespace) as engine, open_rq_redis(engine) as connection:
        check_rq_keys(connection, engine.namespace)
        if not queues and (other_url := rq_url()):
            check_same_database(connection, other_url, shown=engine.address.shown)
        for queue in queues:
            if why := compare_databases(connection, queue.connection):
                advice = (
                    f"Start one worker for {queues[0].name!r} and another for {queue.name!r}"
                    if queue is not queues[0]
                    else "Leave out --url and COORDQ_URL, or give them the Redis of this queue. "
                    "`manage.py coordq` sets that variable to COORDQ['URL']: use plain `coordq`"
                )
                raise InvalidSetting(
                    f"The Redis of the queue {queue.name!r} is {why}, and this worker uses "
                    f"{engine.address.shown}. A worker serves one database. {advice}."
                )
    return url


def main() -> None:
    """Reads the request from stdin, and writes the answer to stdout, both as JSON."""
    request = json.loads(sys.stdin.read())
    with os.fdopen(os.dup(1), "w") as reply:
        # Reserve stdout for the JSON reply: send anything that the user's code prints to stderr.
        os.dup2(2, 1)
        try:
            answer = {"url": find_url(RQSettings.from_dict(request["rq"]), *request["where"])}
        except CoordqError as error:
            answer = {"code": error.code, "message": error.message}
        except RedisError as error:
            answer = {"code": "invalid-setting", "message": f"Redis cannot be used: {error}"}
        json.dump(answer, reply)
    os._exit(0)  # Exit without waiting for threads that the user's code may have started.


if __name__ == "__main__":
    main()

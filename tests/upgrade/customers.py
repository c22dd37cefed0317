"""An application that keeps one run of each task going, and approves what the runs ask for.

    python customers.py TASK...

It appends the ids of the runs to the file `<pid>.enqueued`. After SIGTERM, it lets its runs end.
"""

from __future__ import annotations

import os
import secrets
import signal
import sys
import threading
import time
from pathlib import Path

import coordq


def main(names: list[str]) -> None:
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    tasks = coordq.get_client().tasks
    running: dict[str, str] = {}
    while running or not stopping.is_set():
        for name in names:
            if name in running and (requests := tasks.approvals(running[name])):
                tasks.approve(running[name], request=requests[0].id)
            elif name in running and tasks.get(running[name]).state.ended:
                del running[name]
            elif name not in running and not stopping.is_set():
                running[name] = tasks.enqueue(name, {"order": secrets.token_hex(8)}).id
                with Path(f"{os.getpid()}.enqueued").open("a") as file:
                    print(running[name], file=file)
        time.sleep(0.3)


if __name__ == "__main__":
    main(sys.argv[1:])

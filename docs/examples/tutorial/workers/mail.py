import os
import signal
from pathlib import Path

import coordq

agent = coordq.Agent("mail")


@agent.task(max_attempts=3, backoff=coordq.Backoff(base=0.1), timeout=30)
def send_reply(ctx: coordq.SyncContext, to: str, text: str) -> str:
    if "@" not in to:
        raise coordq.Reject(f"{to!r} is not an address")
    if ctx.attempt == 1:
        raise ConnectionError("the mail server is busy")
    return f"sent {text!r} to {to} in attempt {ctx.attempt}"


@agent.task
def crash_once() -> str:
    if not Path("crashed").exists():
        Path("crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "finished after the crash"

"""The process of the model, which takes its time and then calls the tool. It prints its URL."""

from __future__ import annotations

import signal
import time

from benchmarks.provider import Json, LocalProvider, Turn
from benchmarks.swarm.scenario import TEXT, begin_model_call


def _answer(request: Json) -> Turn:
    messages = request["messages"]
    number = int(messages[0]["content"])
    turn = len(messages) // 2
    time.sleep(begin_model_call(number, turn))
    return f"{turn} {TEXT}", [("look_up", {"turn": turn})]


if __name__ == "__main__":
    with LocalProvider() as provider:
        provider.model = _answer
        print(provider.url, flush=True)
        signal.pause()

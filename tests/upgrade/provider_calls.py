"""What the runs of clerks.py and teams.py ask of the provider, which thus counts all effects.

A process sends its name as its API key.
"""

from __future__ import annotations

import json
import os
import urllib.request
from typing import Any, Final

CALLS: Final = ("model 0", "look_up 0", "model 1", "look_up 1", "model 2", "refund", "model 3")
"""The calls of each run. The refund needs an approval."""


def ask(model: str, messages: list[Any]) -> Any:
    """Calls the provider with a client that no integration sees."""
    request = urllib.request.Request(  # noqa: S310 - on loopback
        f"{os.environ['OPENAI_BASE_URL']}/chat/completions",
        json.dumps({"model": model, "messages": messages}).encode(),
        {"Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}"},
    )
    with urllib.request.urlopen(request) as response:  # noqa: S310 - on loopback
        return json.load(response)


def prompt_for(order: str) -> list[Any]:
    return [{"role": "user", "content": order}]

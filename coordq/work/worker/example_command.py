"""The command that a worker under development suggests for a first try."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, get_origin

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.handler import Handler

_VALUES: Final = ((str, "hi"), (int, "1"), (float, "1"), (bool, "true"), (list, "[]"), (dict, "{}"))
_PLACEHOLDER: Final = "VALUE"


def example_command(agents: Iterable[Agent], queues: Sequence[str]) -> str:
    """Returns a `coordq enqueue` for one task of prepared agents; "" if they have none.

    It prefers `echo`, which does no harm, and then tasks whose arguments are easy to make up.
    """
    commands = [
        (name != "echo", _command(handler, queues))
        for agent in agents
        for name, handler in agent.handlers.items()
    ]
    commands.sort(key=lambda one: (one[0], one[1].count(_PLACEHOLDER)))
    return commands[0][1] if commands else ""


def _command(handler: Handler, queues: Sequence[str]) -> str:
    words = ["coordq", "enqueue", handler.name]
    for name, hint in handler.signature.parameters.items():
        if name in handler.signature.required:
            values = (text for kind, text in _VALUES if kind is (get_origin(hint) or hint))
            words.append(f"{name}={next(values, _PLACEHOLDER)}")
    queue = handler.options.queue if handler.options.queue in queues else queues[0]
    if queue != "default":
        words += ["--queue", queue]
    return shlex.join([*words, "--wait"])

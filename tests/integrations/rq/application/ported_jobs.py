"""The jobs of an RQ application that has begun to move to coordq's own tasks."""

from __future__ import annotations

from coordq import Agent

agent = Agent("greeter")


@agent.task
def greet(name: str) -> str:
    return f"Hello, {name}!"


def enqueue_greeting(name: str) -> str:
    return greet.delay(name).id

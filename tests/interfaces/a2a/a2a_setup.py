"""An A2A server as a process, and short forms of the SDK's requests."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from uuid import uuid4

import httpx
from a2a.client import Client, ClientConfig, create_client
from a2a.helpers import get_message_text, new_data_part, new_text_part
from a2a.types import Message, SendMessageRequest, StreamResponse, Task, TaskState, TaskStatus

from coordq.base import settings
from tests.servers import dying_with_parent

CALLERS = {"ada": "ada write", "bob": "bob write", "ada-reads": "ada read"}
"""The name and scope of each token."""


def token(caller: str) -> str:
    return f"token-0123456789-{caller}"


@contextmanager
def server(url: str, *options: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Runs `coordq a2a`, and yields the process and its URL. It accepts the token of "anybody"."""
    words = ("-m", "coordq", "a2a", "--url", url, "--port", "0", "--json", *options)
    command = dying_with_parent(sys.executable, *words)
    env = settings.environment(COORDQ_TOKEN=token("anybody"))
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        try:
            assert process.stdout
            yield process, json.loads(process.stdout.readline())["url"]
        finally:
            process.terminate()


@asynccontextmanager
async def remote(url: str, caller: str = "ada", **config: Any) -> AsyncIterator[Client]:
    """The SDK's client for the agent at `url`."""
    headers = {"Authorization": f"Bearer {token(caller)}"}
    async with httpx.AsyncClient(headers=headers, timeout=60, verify=False) as http:  # noqa: S501 - no TLS; loading certificates is slow
        yield await create_client(url, ClientConfig(httpx_client=http, **config))


def request(*parts: Any, skill: str = "", **fields: Any) -> SendMessageRequest:
    """A message with a text part for each text, and a data part for anything else."""
    made = [new_text_part(one) if isinstance(one, str) else new_data_part(one) for one in parts]
    fields = {"message_id": uuid4().hex, "metadata": {"skill": skill} if skill else {}} | fields
    return SendMessageRequest(message=Message(role="ROLE_USER", parts=made, **fields))


async def events(agent: Client, sent: SendMessageRequest) -> list[StreamResponse]:
    return [event async for event in agent.send_message(sent)]


async def send(agent: Client, sent: SendMessageRequest) -> Task:
    """The answer to a client that does not stream."""
    (event,) = await events(agent, sent)
    return event.task


def state(status: TaskStatus) -> tuple[str, str]:
    """The state in lower case, and the text that comes with it."""
    name = TaskState.Name(status.state).removeprefix("TASK_STATE_").lower()
    return name, get_message_text(status.message)


async def next_status(stream: AsyncIterator[StreamResponse], wanted: tuple[str, str]) -> None:
    """Reads a stream up to a status."""
    async for event in stream:
        status = event.task.status if event.HasField("task") else event.status_update.status
        if state(status) == wanted:
            return
    raise AssertionError(f"the stream ended without {wanted}")

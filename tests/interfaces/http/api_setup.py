"""The tasks and callers of the HTTP API's tests, and servers as processes."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import date
from typing import Any, Literal

import httpx
from pydantic import BaseModel, SecretStr

import coordq
from coordq import Agent, Context, Reject
from coordq.interfaces.http import AccessRules, endpoints
from coordq.interfaces.http.model import APIRequest
from coordq.interfaces.http.problems import problem_response
from coordq.interfaces.http_server import AccessMiddleware
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import run_burst
from tests.servers import dying_with_parent

agent = Agent("shop")
CALLERS = {
    "ada": Caller("ada", can_write=True, can_approve=True),
    "bob": Caller("bob", can_write=True),
    "acme": Caller("ada", can_write=True, tenant="acme", tasks=["add", "chat", "refresh"]),
    "reader": Caller("reader", can_write=False),
}


class Shipment(BaseModel):
    size: Literal["small", "large"]
    due: date | None = None
    inside: list[Shipment] = []


@agent.task(queue="sums", budget=5)
async def add(a: int, b: int = 1) -> int:
    """Adds two numbers."""
    return a + b


@agent.task(name="shop:ship")
async def ship(shipment: Shipment, pin: SecretStr | None = None) -> Shipment:  # noqa: ARG001
    return shipment


@agent.task(unique="index")
async def refresh() -> None:
    pass


@agent.task(max_attempts=1)
async def fail(*, deliberately: bool = False) -> None:
    raise Reject("out of stock") if deliberately else OSError("db.internal is down")


@agent.task
async def chat(ctx: Context) -> list[Any]:
    await ctx.emit("first\nline")
    heard = await ctx.wait_signal("reply")
    await ctx.emit({"heard": heard})
    approval = await ctx.wait_approval("send", proposal="draft")
    return [heard, approval.by, approval.value]


def bearer(caller: str, key: str = "") -> dict[str, str]:
    """The headers of a caller, with an Idempotency-Key if one is given."""
    return {"Authorization": f"Bearer {caller}"} | ({"Idempotency-Key": key} if key else {})


@asynccontextmanager
async def mounted(url: str) -> AsyncIterator[tuple[httpx.AsyncClient, coordq.AsyncClient]]:
    """Mounts the API in FastAPI, after a worker has declared the tasks and has stopped."""
    from fastapi import FastAPI

    from coordq.interfaces.http import create_app

    async with coordq.connect_async(url) as client:
        if not await client.catalog.names():
            run_burst(client, agent)
        app = FastAPI()
        app.mount("/queue", create_app(client, access=AccessRules(CALLERS)))
        async with client_for(app, "/queue") as http:
            yield http, client


@asynccontextmanager
async def served(url: str) -> AsyncIterator[tuple[httpx.AsyncClient, coordq.AsyncClient]]:
    """Like `mounted` for quick tests, which have no FastAPI to find the endpoint of a path."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        for method, path, operation in endpoints.ROUTES:
            pattern = re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", f"/queue{path}")
            match = re.fullmatch(pattern, scope["path"])
            if match and method == scope["method"]:
                request = APIRequest({**scope, "path_params": match.groupdict()}, receive)
                await (await endpoints.answer(client, operation, request))(scope, receive, send)

    async with coordq.connect_async(url) as client:
        if not await client.catalog.names():
            run_burst(client, agent)
        rules = AccessRules(CALLERS, path_prefix="/queue")
        async with client_for(AccessMiddleware(app, rules, problem_response), "/queue") as http:
            yield http, client


def client_for(app: Any, prefix: str = "") -> httpx.AsyncClient:
    transport = httpx.ASGITransport(app)
    base_url = f"http://localhost{prefix}"
    return httpx.AsyncClient(transport=transport, base_url=base_url, headers=bearer("ada"))


def problem(response: httpx.Response) -> tuple[int, str]:
    """The status and the code of an answer, which must be problem details."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    assert response.json()["status"] == response.status_code
    return response.status_code, response.json()["code"]


def read_events(lines: Iterator[str]) -> Iterator[tuple[str, Any, str]]:
    """Yields the kind, data and id of each server-sent event."""
    fields: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(": ")
        fields[name] = value
        if name == "data":
            yield fields["event"], json.loads(value), fields.get("id", "")


@contextmanager
def serving(url: str, *words: str) -> Iterator[str]:
    """Runs a command of coordq on a free port, and yields the URL that it prints."""
    with announcement(url, *words) as printed:
        yield printed["url"]


@contextmanager
def announcement(url: str, *words: str) -> Iterator[dict[str, str]]:
    """Runs a command of coordq on a free port, and yields all that it prints."""
    options = ("--url", url, "--port", "0", "--json")
    command = dying_with_parent(sys.executable, "-m", "coordq", *words, *options)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            yield json.loads(process.stdout.readline())
        finally:
            process.terminate()

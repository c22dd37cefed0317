"""All servers as processes with one token file, and the same actions through each of them."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx

from tests.work.worker.process_tree import ProcessTree

CALLERS = {
    "writer": "write {}",
    "reader": "read {}",
    "acme": "write,approve {} tenant=acme",
    "globex": "write,approve {} tenant=globex",
    "narrow": "write,approve {} tasks=ech*",
    "admin": "write,approve {} tasks=*,run",
}
COMMANDS = {"mcp": ("mcp", "--http"), "a2a": ("a2a",), "http": ("api",), "web": ("dashboard",)}


def token(caller: str) -> str:
    return f"{caller}-0123456789abcdef"


class TokenServerProcess(ProcessTree):
    """One of the `COMMANDS`, with the tokens of the `CALLERS`."""

    ready_text = "http://127.0.0.1"

    def __init__(self, folder: Path, url: str, *words: str) -> None:
        super().__init__(folder)
        lines = [f"{name} {line.format(token(name))}\n" for name, line in CALLERS.items()]
        (folder / "tokens").write_text("".join(lines))
        self._words = [*words, "--url", url, "--port=0", f"--token-file={folder / 'tokens'}"]

    def command(self) -> list[str]:
        variables = ["COORDQ_MEMORY_EMBEDDER=none", f"COORDQ_TOKEN={token('shared')}"]
        program = ["/usr/bin/env", *variables, sys.executable, "-m", "coordq"]
        return [*program, *self._words]

    def send(self, caller: str, path: str, method: str = "POST", **request: Any) -> httpx.Response:
        origin = re.findall(r"http://[\d.]+:\d+", self.log())[0]
        headers = {
            "Authorization": f"Bearer {token(caller)}",
            "Accept": "application/json, text/event-stream",
            "A2A-Version": "1.0",
            **request.pop("headers", {}),
        }
        # There is no TLS, and loading certificates is slow.
        with httpx.Client(timeout=60, trust_env=False, verify=False) as http:  # noqa: S501
            return http.request(method, origin + path, headers=headers, **request)


class NetworkCaller:
    """The holder of a token. Each method returns the text of the server's answer."""

    def __init__(self, servers: dict[str, TokenServerProcess], name: str) -> None:
        self._servers = servers
        self._name = name

    def mcp(self, tool: str, /, **arguments: Any) -> str:
        text = self._rpc("mcp", "/mcp", "tools/call", {"name": tool, "arguments": arguments})
        answer, _ = json.JSONDecoder().raw_decode(text[text.index("{") :])
        return json.dumps(answer.get("result", {}).get("structuredContent", answer))

    def a2a(self, method: str, agent: str = "office", **params: Any) -> str:
        return self._rpc("a2a", f"/agents/{agent}/", method, params)

    def get(self, server: str, path: str) -> str:
        return self._servers[server].send(self._name, path, "GET").text

    def post(self, path: str, **body: Any) -> str:
        return self._servers["http"].send(self._name, path, json=body).text

    def dashboard(self, path: str, **form: str) -> str:
        server = self._servers["web"]
        login = server.send(self._name, "/", data={"token": token(self._name)})
        cookie = login.headers.get("set-cookie", "")  # A restricted token gets none.
        headers = {"Cookie": cookie.partition(";")[0], "HX-Request": "true"}
        answer = server.send(
            self._name, path, "POST" if form else "GET", data=form, headers=headers
        )
        return f"status {answer.status_code}: {answer.text}"

    def plan(self, **item: Any) -> str:
        return self.mcp("plan_edit", plan=uuid4().hex, items={"item": item})

    def message(self, task: str, args: Any, *, wait: bool = False, **fields: Any) -> str:
        message = {"messageId": uuid4().hex, "role": "ROLE_USER", "parts": [{"data": args}]}
        return self.a2a(
            "SendMessage",
            "run" if task == "run" else "office",
            message={**message, "metadata": {"skill": task}, **fields},
            configuration={"returnImmediately": not wait},
        )

    def _rpc(self, server: str, path: str, method: str, params: Any) -> str:
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        return self._servers[server].send(self._name, path, json=request).text


WAYS_TO_START: dict[str, Callable[[NetworkCaller, str, Any, Any], str]] = {
    "http": lambda me, task, args, options: me.post(f"/tasks/{task}", args=args, options=options),
    "a2a": lambda me, task, args, _: me.message(task, args),
    "mcp": lambda me, task, args, options: me.mcp("task_enqueue", name=task, args=args, **options),
    "plan": lambda me, task, args, options: me.plan(task=task, args=args, options=options),
}

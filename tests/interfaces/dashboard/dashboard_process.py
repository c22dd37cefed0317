"""`coordq dashboard` as a process, and requests to it without a browser."""

from __future__ import annotations

import http.client
import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from email.message import Message
from functools import partial
from pathlib import Path
from typing import Self
from urllib.parse import urlencode, urlsplit

from tests.servers import Startable, dying_with_parent
from tests.waiting import wait_until


@dataclass(frozen=True, slots=True)
class HTTPAnswer:
    """The response to a request."""

    status: int
    headers: Message
    text: str


class DashboardProcess(Startable):
    """A dashboard for the Redis and the namespace in `url`. It keeps its port when it restarts."""

    def __init__(self, url: str, *options: str, **environment: str) -> None:
        self._words = ("-m", "coordq", "dashboard", "--url", url, "--json", *options)
        self._environment = environment
        self._process: subprocess.Popen[str] | None = None
        self._folder = tempfile.TemporaryDirectory()
        self._log = Path(self._folder.name, "log")
        self.link = ""
        """What the command has printed, with the token if it has made one."""
        self.port = 0

    def start(self) -> Self:
        """Starts the process, and waits for its link."""
        command = dying_with_parent(sys.executable, *self._words, "--port", str(self.port))
        with self._log.open("a") as log:
            environment = os.environ | self._environment
            self._process = subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=log, text=True, env=environment
            )
        assert self._process.stdout
        line = self._process.stdout.readline()
        assert line, self.log()
        self.link = json.loads(line)["url"]
        self.port = urlsplit(self.link).port or 0
        return self

    def stop(self) -> None:
        """Ends the process."""
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def close(self) -> None:
        """Ends the process, and fails if it has logged an exception."""
        self.stop()
        with self._folder:
            assert "Traceback" not in self.log(), self.log()[-5000:]

    @property
    def origin(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def log(self) -> str:
        """What the process has logged."""
        return self._log.read_text(errors="replace")

    def request(self, path: str, form: dict[str, str] | None = None, **headers: str) -> HTTPAnswer:
        """Sends a GET, or a POST with a form. An underscore in a header stands for a hyphen."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        try:
            body = urlencode(form) if form else None
            connection.request("POST" if form else "GET", path, body, named)
            response = connection.getresponse()
            return HTTPAnswer(response.status, response.headers, response.read().decode())
        finally:
            connection.close()

    def cookie(self, token: str = "") -> str:
        """Logs in with a token, by default that of the link, and returns the header `Cookie`."""
        form = {"token": token or self.link.partition("token=")[2]}
        return self.request("/", form).headers["set-cookie"].partition(";")[0]

    def content(self, path: str, cookie: str) -> str:
        """Asks for an update of a page, as a tab does, until Redis has answered."""
        ask = partial(self.request, path, Cookie=cookie, X_Coordq_Version="none")
        return wait_until(lambda: ask().text, what=f"the content of {path}")

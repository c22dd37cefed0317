"""The dashboard inside an application of FastAPI or Starlette, under a path prefix."""

from __future__ import annotations

import logging
import re
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import InvalidOption

pytest.importorskip("fastapi")
pytest.importorskip("jinja2")

from fastapi import FastAPI
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.testclient import TestClient

from coordq.interfaces.dashboard import Caller, create_app

pytestmark = pytest.mark.integration

PAUSE = {"action": "pause-queue", "queue": "mail"}
ADA = {"user": "ada", "hx-request": "true"}


def authorize(request: Request) -> Caller | str | None:
    name = request.headers.get("user")
    return Caller(name, can_write=False) if name == "guest" else name


async def authorize_async(request: Request) -> Caller | str | None:
    return authorize(request)


def content(site: TestClient, path: str) -> str:
    """The content of a page, however long it takes."""
    while (answer := site.get(path, headers=ADA | {"x-coordq-version": "none"})).status_code == 204:
        pass
    return answer.text


@pytest.mark.parametrize(
    ("framework", "function"), [(FastAPI, authorize_async), (Starlette, authorize)]
)
def test_it_works_under_a_prefix(
    client: Client, framework: type[Starlette], function: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """All links have the prefix, and `authorize` decides who looks and who acts."""
    task_id = client.tasks.enqueue("job", queue="mail").id
    app = framework()
    app.mount("/ops/queue", create_app(client, authorize=function))
    caplog.set_level(logging.INFO, "coordq.dashboard")

    with TestClient(app) as site:
        text = site.get("/ops/queue", headers=ADA).text + site.get("/ops/queue/").text
        for path in ("/", "/queues", "/tasks", f"/tasks/show?id={task_id}"):
            text += content(site, f"/ops/queue{path}")
        links = set(re.findall(r'(?:href|src|action|hx-post|data-url)="([^"#]+)', text))
        assert [link for link in links if not link.startswith("/ops/queue/")] == []
        assert {"/ops/queue/actions", "/ops/queue/static/dashboard.js"} <= links
        assert site.get("/ops/queue/static/dashboard.js").status_code == 200

        assert site.get("/ops/queue/queues").status_code == 403
        assert site.get("/ops/queue/queues", headers={"user": "guest"}).status_code == 200
        site.post("/ops/queue/actions", data=PAUSE, headers=ADA | {"user": "guest"})
        assert not client.queues.get("mail").paused
        site.post("/ops/queue/actions", data=PAUSE, headers=ADA)

    assert client.queues.get("mail").paused
    assert "'ada' did pause-queue" in caplog.text


@pytest.mark.parametrize(
    "header", [{"origin": "http://evil.test"}, {"origin": "null"}, {"sec-fetch-site": "cross-site"}]
)
def test_the_cors_of_a_site_does_not_open_the_actions(
    client: Client, header: dict[str, str]
) -> None:
    """Many applications allow all origins, so another site can send htmx's header."""
    app = CORSMiddleware(create_app(client, authorize=authorize), ["*"], ["*"], ["*"])

    with TestClient(app) as site:
        assert site.post("/actions", data=PAUSE, headers=ADA | header).status_code == 403


def test_authorize_must_name_the_user(client: Client) -> None:
    """True would let someone act whom the log cannot name."""
    says_yes: Any = lambda _: True  # noqa: E731

    with (
        TestClient(create_app(client, authorize=says_yes)) as site,
        pytest.raises(InvalidOption, match="Return the user's name"),
    ):
        site.get("/")


async def test_an_async_client_is_refused(url: str) -> None:
    """It is what users of FastAPI have at hand."""
    client: Any
    async with coordq.connect_async(url) as client:
        with pytest.raises(InvalidOption, match=r"coordq\.connect\(\)"):
            create_app(client, authorize=authorize)

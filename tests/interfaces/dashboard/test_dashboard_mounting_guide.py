"""The examples of mounting the dashboard work, in real projects behind real servers."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from coordq import Client, connect, new_id
from tests.integrations.django.support import Command, Project
from tests.pages import DOCS, read_example
from tests.waiting import wait_until

pytestmark = pytest.mark.long

PAGE = "production/dashboard"
EXAMPLES = DOCS / "examples/production"
UPDATE = {"X-Coordq-Version": "none"}
OWN_PAGE = {"HX-Request": "true", "Sec-Fetch-Site": "same-origin"}
APPS = ("admin", "auth", "contenttypes", "sessions", "messages")
SETTINGS = {
    "INSTALLED_APPS": ["coordq.integrations.django", *(f"django.contrib.{app}" for app in APPS)],
    "MIDDLEWARE": [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    "ROOT_URLCONF": "urls",
    "ALLOWED_HOSTS": ["127.0.0.1"],
}
MORE_URLS = """
import functools
import coordq

async def any_user(request):
    return (await request.auser()).get_username()

away = functools.cache(lambda: coordq.connect("redis://127.0.0.1:1", redis_timeout=0))
urlpatterns += [
    path("<slug:team>/jobs/", dashboard_urls(authorize=any_user, read_only=True)),
    path("away/", dashboard_urls(authorize=staff_name, client=away)),
]
"""
LOG_IN = """
import django
django.setup()
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

call_command("migrate", verbosity=0, skip_checks=True)
for name in ("ada", "bob"):
    browser = Client()
    browser.force_login(User.objects.create(username=name, is_staff=name == "ada"))
    print(browser.cookies["sessionid"].value)
assert reverse("coordq:dashboard")
"""
WSGI = """
import logging, sys
from django.core.servers.basehttp import run
from django.core.wsgi import get_wsgi_application

site = get_wsgi_application()
logging.basicConfig(level="INFO")

def under_prefix(environ, start_response):
    return site(environ | {"SCRIPT_NAME": "/site"}, start_response)

say = lambda port: print(f"running on http://127.0.0.1:{port} ", flush=True)
run("127.0.0.1", 0, under_prefix, threading=True, on_bind=say)
"""
UVICORN = ("-m", "uvicorn", "--port", "0")
ASGI = (*UVICORN, "--root-path", "/site", "--factory", "django.core.asgi:get_asgi_application")


@contextmanager
def serving(folder: Path, *words: str, **variables: str) -> Iterator[httpx.Client]:
    """Runs a server, and yields a client for it. No callback of a future may fail in it."""
    given = (f"{name}={text}" for name, text in {"PYTHONPATH": folder, **variables}.items())
    with Command(
        folder, "/usr/bin/env", *given, sys.executable, *words, ready_text="running on"
    ) as server:
        (address,) = re.findall(r"running on (http://\S+) ", server.log())
        with httpx.Client(base_url=address, timeout=60, trust_env=False) as browser:
            yield browser
        assert "exception calling callback" not in server.log()


def check_page(browser: httpx.Client, client: Client, path: str, shown: str) -> None:
    """Checks a page, its updates and its files. shown: what the browser knows `path` as."""
    task = client.tasks.enqueue("resize", queue=f"q{new_id()}").describe()

    page = browser.get(f"{path}/tasks", params={"queue": task.queue})
    update = wait_until(lambda: browser.get(page.url, headers=UPDATE).text, what="the content")

    assert page.status_code == 200
    assert "default-src 'none'" in page.headers["content-security-policy"]
    assert f'href="{shown}/tasks/show?id={task.id}"' in update
    assert f'href="{shown}/static/dashboard.css"' in page.text
    script = browser.get(f"{path}/static/htmx.min.js")
    assert script.text.rstrip().endswith(";")
    assert "javascript" in script.headers["content-type"]
    assert browser.get(f"{path}/").status_code == 200
    assert browser.get(f"{path}/nothing").status_code == 404


def can_pause(browser: httpx.Client, client: Client, path: str, headers: dict[str, str]) -> bool:
    """Whether the button of a new queue pauses it."""
    queue = client.tasks.enqueue("resize", queue=f"q{new_id()}").describe().queue
    form = {"action": "pause-queue", "queue": queue}
    answer = browser.post(f"{path}/actions", data=form, headers=headers)
    is_paused = client.queues.get(queue).paused
    assert answer.status_code == (200 if is_paused else 403)
    return is_paused


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory, redis_url: str) -> Project:
    """A project with the guide's urls.py, and a transaction around each request."""
    pytest.importorskip("django")
    pytest.importorskip("starlette")
    folder = tmp_path_factory.mktemp("site")
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "db")}
    databases = {"default": database | {"ATOMIC_REQUESTS": True}}
    coordq = {"URL": redis_url, "NAMESPACE": "mounted"}
    project = Project(folder, sys.executable, **SETTINGS, DATABASES=databases, COORDQ=coordq)
    (project.folder / "urls.py").write_text(read_example(PAGE, "urls.py") + MORE_URLS)
    return project


@pytest.fixture(scope="module")
def sessions(project: Project) -> list[str]:
    """The cookies of a staff member and of another user."""
    return project.run("-c", LOG_IN, DJANGO_SETTINGS_MODULE="mysite.settings").split()[-2:]


@pytest.mark.parametrize(
    "server", [("-c", WSGI), pytest.param(ASGI, marks=pytest.mark.long)], ids=["wsgi", "asgi"]
)
def test_django_decides_who_may_use_it(
    project: Project, sessions: list[str], redis_url: str, server: tuple[str, ...]
) -> None:
    """Sessions, the ORM, ALLOWED_HOSTS and the script prefix apply as they do to any view."""
    staff, other = sessions
    with (
        connect(redis_url, namespace="mounted") as client,
        serving(project.folder, *server, DJANGO_SETTINGS_MODULE="mysite.settings") as browser,
    ):
        assert "/login/?next=" in browser.get("/coordq/").headers["location"]
        assert browser.get("/coordq/", headers=UPDATE).status_code == 403
        assert not can_pause(browser, client, "/coordq", OWN_PAGE)
        assert browser.get("/red/jobs/").status_code == 403

        browser.cookies["sessionid"] = other
        assert browser.get("/coordq/").status_code == 403
        assert not can_pause(browser, client, "/coordq", OWN_PAGE)
        check_page(browser, client, "/red/jobs", "/site/red/jobs")
        assert not can_pause(browser, client, "/red/jobs", OWN_PAGE)

        browser.cookies["sessionid"] = staff
        check_page(browser, client, "/coordq", "/site/coordq")
        assert can_pause(browser, client, "/coordq", OWN_PAGE)
        assert not can_pause(browser, client, "/coordq", OWN_PAGE | {"Sec-Fetch-Site": "same-site"})
        assert browser.get("/coordq/", headers={"Host": "evil.example"}).status_code == 400
        away = browser.get("/away/")
        assert (away.status_code, away.headers["refresh"]) == (503, "2")


def test_fastapi_asks_for_the_password(tmp_path: Path, client: Client, url: str) -> None:
    """An HTTPException of `authorize` reaches the browser, which then shows its login dialog."""
    pytest.importorskip("fastapi")
    (tmp_path / "main.py").write_text((EXAMPLES / "fastapi_site.py").read_text())
    variables = {"COORDQ_URL": url, "DASHBOARD_PASSWORD": "right"}
    with serving(tmp_path, *UVICORN, "main:app", **variables) as browser:
        for refused in (browser.get("/coordq/"), browser.get("/coordq/", auth=("ada", "wrong"))):
            assert (refused.status_code, refused.headers["www-authenticate"]) == (401, "Basic")

        browser.auth = httpx.BasicAuth("ada", "right")
        check_page(browser, client, "/coordq", "/coordq")
        assert can_pause(browser, client, "/coordq", OWN_PAGE)


def test_starlette_lets_only_operators_act(tmp_path: Path, client: Client, url: str) -> None:
    """`authorize` can give each user a scope of their own."""
    pytest.importorskip("starlette")
    (tmp_path / "main.py").write_text((EXAMPLES / "starlette_site.py").read_text())
    with serving(tmp_path, *UVICORN, "main:app", COORDQ_URL=url) as browser:
        assert browser.get("/ops/coordq/").status_code == 403

        browser.headers["X-Forwarded-User"] = "bob"
        check_page(browser, client, "/ops/coordq", "/ops/coordq")
        assert not can_pause(browser, client, "/ops/coordq", OWN_PAGE)
        assert can_pause(browser, client, "/ops/coordq", OWN_PAGE | {"X-Forwarded-User": "ada"})

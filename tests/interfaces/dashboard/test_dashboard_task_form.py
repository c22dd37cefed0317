"""Starting a task from the catalog, and starting a copy, over HTTP and in a browser."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, Literal

import pytest
from pydantic import BaseModel, SecretStr

import coordq
from coordq import Agent, Client
from coordq.base.masking import MASK
from coordq.testing import run_burst
from coordq.work.tasks.model import Task
from coordq.work.values.ambiguous_values import HEADER as OTHER_READINGS
from tests.interfaces.dashboard.browsing import NewTab, Tab, expect
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.interfaces.dashboard.dashboard_process import DashboardProcess

pytest.importorskip("jinja2")
pytest.importorskip("uvicorn")

pytestmark = pytest.mark.integration

WRITER = "token-of-ada-0123456789"
READER = "token-of-bob-0123456789"
SHELL_USER = "token-of-cy-01234567890"
TENANT_USER = "token-of-di-01234567890"
LOGIN = {"account": {"user": "ada", "pin": "pin-4711"}, "api_key": "key-0815", "retries": 2}

agent = Agent("shop")
shell_agent = Agent("box", role="shell")


class Speed(Enum):
    SLOW = "slow"
    FAST = "fast"


class Account(BaseModel):
    user: str
    pin: SecretStr


@agent.task(name="ship")
def ship(
    *,
    zip_code: str,
    count: int,
    weight: float = 1.5,
    gift: bool = False,
    speed: Speed = Speed.SLOW,
    floor: Literal[1, 2] | None = None,
    note: str | None = "ring twice",
    label: str = "parcel",
    price: Decimal | None = None,
    items: list[int] | None = None,
    extra: Any = None,
) -> None:
    """Has the common types of parameters."""


@agent.task(name="log_in")
def log_in(account: Account, api_key: str = "", retries: int = 0, url: str = "") -> None:
    """Has a secret parameter, and a secret inside a model."""


@agent.task(name="book")
def book(
    *,
    day: date | None = None,
    at: datetime | None = None,
    opens: time | None = None,
    length: timedelta | None = None,
    note: bytes | None = None,
    guests: list[Account] | None = None,
) -> list[str]:
    """Has the types that JSON carries as strings."""
    del guests
    return [str(value) for value in (day, at, opens, length, note)]


@agent.task(name="bill", unique="order:{order}")
def bill(order: int) -> None:
    """Has a unique key."""


@shell_agent.task(name="execute")
def execute(command: str) -> None:
    """Stands for the task of a shell agent."""


@pytest.fixture(scope="module")
def store_url(redis_url: str) -> str:
    return f"{redis_url}?ns=store-{coordq.new_id()}&shards=4"


@pytest.fixture(scope="module")
def store(store_url: str) -> Iterator[Client]:
    """A client of a namespace whose catalog has the tasks above."""
    with coordq.connect(store_url) as client:
        run_burst(client, agent, shell_agent)
        yield client


@pytest.fixture(scope="module")
def server(
    store: Client, store_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[DashboardProcess]:
    del store
    tokens = tmp_path_factory.mktemp("store") / "tokens"
    tokens.write_text(
        f"ada write {WRITER}\nbob read {READER}\ncy write {SHELL_USER} tasks=*,execute\n"
        f"di write {TENANT_USER} tenant=acme\n"
    )
    with DashboardProcess(store_url, "--token-file", str(tokens)) as dashboard:
        yield dashboard


def post(server: DashboardProcess, token: str = WRITER, **form: str) -> str:
    """Opens the form, unless `form` confirms it, and returns the response."""
    form["action"] = "start-task"
    answer = server.request("/actions", form, Cookie=server.cookie(token), HX_Request="true")
    return html.unescape(answer.text)


def submit(server: DashboardProcess, typed: dict[str, str], **form: str) -> str:
    fields = {f"arg:{name}": text for name, text in typed.items()}
    return post(server, confirmed="yes", **form, **fields)


def started(store: Client, text: str) -> Task:
    """The task that a message names."""
    match = re.search(r"Started the task .*?(\w{22})", text)
    assert match, text
    return store.tasks.get(match[1])


def task_ids(store: Client) -> set[str]:
    return {task.id for task in store.tasks.list(limit=1000)}


def test_text_becomes_the_type_of_its_parameter(store: Client, server: DashboardProcess) -> None:
    """Digits stay a string where the task takes one, and emptied fields override the defaults."""
    typed = {"zip_code": "10115", "count": "3", "weight": "2.5", "gift": "true", "floor": "2"}
    typed |= {"speed": '"fast"', "price": "19.90", "items": "[1, 2]", "extra": "a word"}

    task = started(store, submit(server, typed, name="ship"))

    assert task.args == {
        "zip_code": "10115",
        "count": 3,
        "weight": 2.5,
        "gift": True,
        "floor": 2,
        "speed": "fast",
        "price": "19.90",
        "items": [1, 2],
        "extra": "a word",
        "note": None,
        "label": "",
    }


def test_text_that_would_change_its_meaning_is_rejected(server: DashboardProcess) -> None:
    """The string "False" is true, and a float has only about 16 digits."""
    for text, advice in (("False", "Write false"), ("[12345678901234567.89]", "too many digits")):
        assert advice in submit(server, {"zip_code": "1", "count": "1", "extra": text}, name="ship")


def test_a_copy_is_refused_while_a_later_task_has_its_key(
    store: Client, server: DashboardProcess
) -> None:
    """The key was passed to `enqueue`, and the original has ended."""
    args = {"zip_code": "10115", "count": 1}
    original = store.tasks.enqueue("ship", args, unique="parcel-5")
    original.cancel()
    holder = store.tasks.enqueue("ship", args, unique="parcel-5")
    typed = {"zip_code": "10115", "count": "1"}

    assert f"task {holder.id} holds the unique key" in submit(server, typed, id=original.id)
    holder.cancel()
    assert started(store, submit(server, typed, id=original.id))


def test_all_errors_are_shown_at_once(store: Client, server: DashboardProcess) -> None:
    """The form keeps what was typed, and nothing is enqueued."""
    before = task_ids(store)

    form = submit(server, {"count": "many", "items": "[1,", "note": "kept"}, name="ship")

    assert form.count('aria-invalid="true"') == 3
    for text in ("is required", "valid integer", "not valid JSON", '"many"', "[1,<", "kept<"):
        assert text in form
    assert task_ids(store) == before


@pytest.mark.parametrize("account", [json.dumps(LOGIN["account"]), '{"pin": "pin-4711'])
def test_typed_secrets_are_not_repeated(server: DashboardProcess, account: str) -> None:
    """Neither a rejected form nor the log has them, even if their JSON is broken."""
    typed = {"account": account, "api_key": "key-0815", "retries": "x", "url": "/?k=key-0815"}

    form = submit(server, typed, name="log_in")

    assert "valid integer" in form
    assert "Type this secret again" in form
    assert not re.search("pin-4711|key-0815", form + server.log())


def test_the_mask_is_never_enqueued(store: Client, server: DashboardProcess) -> None:
    """It is rejected in a model, in a secret field, and in a string that contained a secret."""
    original = store.tasks.enqueue("log_in", LOGIN | {"url": "/?k=key-0815"})
    typed = {"account": json.dumps({"user": "ada", "pin": MASK}), "url": f"/?k={MASK}"}

    assert not re.search("pin-4711|key-0815", post(server, id=original.id))
    for api_key in ("", MASK):
        form = submit(server, typed | {"api_key": api_key}, id=original.id)
        assert form.count('aria-invalid="true"') == 3


def test_a_copy_keeps_what_its_caller_has_marked(store: Client, server: DashboardProcess) -> None:
    """An argument that was sent as a secret stays one, and an unquoted number stays valid."""
    args = {"zip_code": 10115, "count": 1, "label": SecretStr("hidden-1")}
    original = store.tasks.enqueue("ship", args, headers={OTHER_READINGS: '{"zip_code":{}}'})
    typed = {"zip_code": "10115", "count": "1", "label": "hidden-2"}

    copy = started(store, submit(server, typed, id=original.id))

    assert copy.spec.headers == store.tasks.get(original.id).spec.headers


@pytest.mark.parametrize(("name", "order"), [("bill", "1"), ("bill", "2"), ("ship", "")])
def test_a_repeated_request_starts_one_task(
    store: Client, server: DashboardProcess, name: str, order: str
) -> None:
    """Each request reports the same task, on whichever shard its unique key puts it."""
    typed = {"order": order, "zip_code": "1", "count": "1"}
    form_id = coordq.new_id()
    before = task_ids(store)

    with ThreadPoolExecutor() as threads:
        answers = threads.map(lambda _: submit(server, typed, name=name, form_id=form_id), range(3))

    (task_id,) = {started(store, answer).id for answer in answers}
    assert task_ids(store) - before == {task_id}


def test_a_taken_unique_key_is_reported(store: Client, server: DashboardProcess) -> None:
    """A declared key follows the edited arguments. A key from `enqueue` blocks the copy."""
    holder = store.tasks.enqueue("bill", {"order": 7})
    with_own_key = store.tasks.enqueue("ship", {"zip_code": "1", "count": 1}, unique="mine")

    assert f"task {holder.id} holds the unique key" in submit(server, {"order": "7"}, id=holder.id)
    assert started(store, submit(server, {"order": "8"}, id=holder.id)).args == {"order": 8}
    typed = {"zip_code": "1", "count": "2"}
    assert "holds the unique key" in submit(server, typed, id=with_own_key.id)


def test_arguments_that_are_gone_are_not_copied(store: Client, server: DashboardProcess) -> None:
    """The user gets the reason instead of an empty form."""
    assert "its record has expired" in post(server, id=coordq.new_id())
    assert "No worker has declared" in post(server, id=store.tasks.enqueue("unknown").id)


def test_arguments_in_a_blob_are_not_copied(
    store_url: str, server: DashboardProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reference to the blob must not become the arguments of a copy."""
    monkeypatch.setenv("COORDQ_BLOB_URL", tmp_path.as_uri())
    with coordq.connect(store_url) as client:
        original = client.tasks.enqueue("ship", {"zip_code": "x" * 2**20, "count": 1})

    assert "too large for a form" in submit(server, {}, id=original.id)


def test_only_permitted_tasks_are_started(store: Client, server: DashboardProcess) -> None:
    """A shell task needs a token that lists it, even for a copy. Built-in tasks never start."""
    typed = {"command": "ls"}
    task = started(store, submit(server, typed, name="execute", token=SHELL_USER))
    before = task_ids(store)

    assert "runs shell commands" in submit(server, typed, name="execute")
    assert "runs shell commands" in submit(server, typed, id=task.id)
    assert "coordq's own" in submit(server, {}, name="coordq.plan")
    assert "may not change" in submit(server, {"order": "9"}, name="bill", token=READER)
    form = {"action": "start-task", "confirmed": "yes", "name": "bill", "arg:order": "9"}
    assert server.request("/actions", form, Cookie=server.cookie(WRITER)).status == 403
    assert task_ids(store) == before


@pytest.mark.long
def test_a_read_only_dashboard_starts_nothing(
    store: Client, store_url: str, new_dashboard: NewDashboard
) -> None:
    """It has no buttons, and rejects the request."""
    dashboard = new_dashboard("--read-only", url=store_url)
    task = store.tasks.enqueue("log_in", LOGIN)

    for path in ("/catalog", f"/tasks/show?id={task.id}"):
        assert "start-task" not in dashboard.content(path, dashboard.cookie())
    assert "may not change" in submit(dashboard, {"order": "9"}, name="bill", token="")


def check_on_desktop_and_phone(tab: Tab) -> None:
    """The open form is accessible, and does not scroll sideways at 390 px."""
    tab.check_accessibility()
    tab.page.set_viewport_size({"width": 390, "height": 844})
    tab.check_accessibility()
    assert tab.dialog.evaluate("dialog => dialog.scrollWidth === dialog.clientWidth")


@pytest.mark.long
def test_a_task_is_started_from_the_catalog(
    store: Client, server: DashboardProcess, new_tab: NewTab
) -> None:
    """An error is tied to its field. After the correction, a double click starts one task."""
    before = task_ids(store)
    tab = new_tab(server, WRITER)
    tab.open("/catalog")
    tab.button("Start ship").click()
    count = tab.dialog.get_by_label("count")

    tab.dialog.get_by_label("zip_code").fill("01067")
    tab.dialog.get_by_label("speed").select_option("fast")
    count.fill("many")
    count.press("Enter")

    expect(count).to_have_accessible_description(re.compile("valid integer"))
    expect(count).to_be_focused()
    check_on_desktop_and_phone(tab)
    count.fill("3")
    tab.button("Start the task").dblclick()
    task = started(store, tab.toast.inner_text())
    assert task.args == {"zip_code": "01067", "count": 3, "speed": "fast"}
    assert task_ids(store) - before == {task.id}
    tab.follow(tab.toast.get_by_role("link"))
    expect(tab.content).to_contain_text("01067")


@pytest.mark.long
def test_a_copy_needs_its_secrets_again(
    store: Client, server: DashboardProcess, new_tab: NewTab
) -> None:
    """The copy has the edited arguments, and the tenant and queue of the original."""
    original = store.tasks.enqueue("log_in", LOGIN, queue="vip", tenant="acme")
    tab = new_tab(server, WRITER)
    tab.open(f"/tasks/show?id={original.id}")
    tab.button("Start a copy").click()

    tab.dialog.get_by_label("retries").fill("5")
    expect(tab.dialog.locator("textarea:invalid")).to_have_count(1)
    tab.dialog.get_by_label("api_key").fill(MASK)
    tab.button("Start the task").click()

    expect(tab.dialog.locator("[aria-invalid]")).to_have_count(2)
    check_on_desktop_and_phone(tab)
    tab.dialog.get_by_label("account").fill(json.dumps(LOGIN["account"]))
    tab.dialog.get_by_label("api_key").fill("key\n0815")
    tab.button("Start the task").click()
    copy = started(store, tab.toast.inner_text())
    assert copy.args == LOGIN | {"retries": 5, "api_key": "key\n0815"}
    assert (copy.queue, copy.spec.tenant) == ("vip", "acme")


def test_unedited_arguments_come_back_unchanged(
    store: Client, server: DashboardProcess, new_tab: NewTab
) -> None:
    """Browsers alter line breaks and large numbers, and pages shorten long strings."""
    args = {
        "zip_code": f"\n </textarea>&amp; {MASK} " + "long " * 200,
        "count": 2**70 + 1,
        "weight": 2.0,
        "gift": False,
        "floor": None,
        "note": "",
        "label": "a\r\nb\0",
        "speed": "fast",
        "price": "1.10",
        "items": [],
        "extra": "123",
    }
    original = store.tasks.enqueue("ship", args)
    tab = new_tab(server, WRITER)
    tab.open(f"/tasks/show?id={original.id}")

    tab.button("Start a copy").click()
    tab.button("Start the task").click()

    assert started(store, tab.toast.inner_text()).args == args


@pytest.mark.long
def test_dates_durations_and_bytes_arrive_as_they_were_typed(
    store: Client, server: DashboardProcess, new_tab: NewTab
) -> None:
    """Each field says what it takes, and Enter in a text submits the form without a line break."""
    tab = new_tab(server, WRITER)
    tab.open("/catalog")
    tab.button("Start book").click()
    field = partial(tab.dialog.get_by_label, exact=True)
    fields_of_guests = re.compile(r"user \(string\), pin")
    expect(field("guests")).to_have_accessible_description(fields_of_guests)
    expect(field("day")).to_have_attribute("type", "date")
    typed = {"day": "2031-03-01", "at": "2031-03-01T09:30", "Time zone of at": "+02:00"}
    for label, text in (typed | {"opens": "08:15", "length": "soon", "note": "abcd"}).items():
        field(label).fill(text)

    field("note").press("Enter")
    expect(tab.dialog.locator(".error")).to_contain_text("such as 90s, 5m")
    check_on_desktop_and_phone(tab)
    field("length").fill("5m")
    field("length").press("Enter")

    task = started(store, tab.toast.inner_text())
    run_burst(store, agent)
    received = ["2031-03-01", "2031-03-01 09:30:00+02:00", "08:15:00", "0:05:00", "b'abcd'"]
    assert store.tasks.result(task.id, timeout=60) == received


@pytest.mark.parametrize(
    "args",
    [
        {"at": "2031-03-01T09:30:00Z", "opens": "08:15:00", "length": "PT5M", "note": "YWJjZA=="},
        {"at": "2031-03-01T09:30:00.000123", "opens": "08:15:00+01:00", "note": "AP8="},
    ],
)
def test_a_copy_keeps_its_dates_and_bytes(
    args: dict[str, str], store: Client, server: DashboardProcess, new_tab: NewTab
) -> None:
    """A picker cannot show every time, nor a text field all bytes."""
    original = store.tasks.enqueue("book", args)
    tab = new_tab(server, WRITER)
    tab.open(f"/tasks/show?id={original.id}")

    tab.button("Start a copy").click()
    tab.button("Start the task").click()

    assert started(store, tab.toast.inner_text()).args == args


def test_a_form_outlasts_a_network_cut(
    store: Client, server: DashboardProcess, new_tab: NewTab
) -> None:
    """The same holds for an error page, as after the login has ended."""
    tab = new_tab(server, WRITER)
    tab.tolerate("ERR_INTERNET_DISCONNECTED|Failed to fetch|status of 403")
    tab.open("/catalog")
    tab.button("Start bill").click()
    tab.dialog.get_by_label("order").fill("4711")
    browser = tab.page.context
    cookies: Any = browser.cookies()

    browser.set_offline(True)
    tab.button("Start the task").click()
    expect(tab.dialog.get_by_role("alert")).to_contain_text("has not confirmed")
    browser.clear_cookies()
    browser.set_offline(False)
    tab.button("Start the task").click()
    expect(tab.dialog.get_by_role("alert")).to_contain_text("You may not change")
    browser.add_cookies(cookies)
    tab.button("Start the task").click()

    assert started(store, tab.toast.inner_text()).args == {"order": 4711}


@pytest.mark.long
def test_signing_in_says_what_is_wrong_and_signing_out_ends_access(
    server: DashboardProcess, new_tab: NewTab
) -> None:
    """Both lead back to the page that was open."""
    tab = new_tab(server, WRITER)
    tab.tolerate("status of 403")
    tab.open("/queues")

    tab.follow(tab.button("Sign out"))
    for token, problem in (("wrong", "is not valid"), (TENANT_USER, "is limited to a tenant")):
        tab.page.get_by_label("Token").fill(token)
        tab.follow(tab.button("Open"))
        expect(tab.page.get_by_role("alert")).to_contain_text(problem)
    tab.check_all_looks()
    tab.page.get_by_label("Token").fill(WRITER)
    tab.follow(tab.button("Open"))

    expect(tab.page.get_by_role("heading", level=1)).to_have_text("Queues")

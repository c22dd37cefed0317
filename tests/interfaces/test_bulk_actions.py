"""A bulk action applies to the tasks that matched when the user was asked, and to no others."""

from __future__ import annotations

import asyncio
import html
import io
import json
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import urlencode

import pytest

from coordq import Agent, Client
from coordq.base.ids import child_id, new_id
from coordq.interfaces.dashboard.pages.selection import SELECTED_MAX, ask_about
from coordq.interfaces.http_server import MAX_BODY_BYTES
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.interfaces.dashboard.test_dashboard_decisions import Site
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, fail, succeed

Meanwhile = Callable[[], object]
Act = Callable[[str, Meanwhile], None]
"""Starts an action by its name in the dashboard, and confirms it after something has happened."""
COMMANDS = {
    "cancel-tasks": "cancel --queue default",
    "cancel-tasks ready": "cancel --state ready",
    "purge-queue": "queue purge default",
    "requeue-dead-letters": "dead-letter requeue --all",
    "delete-dead-letters": "dead-letter purge --all",
}


class SlowKeyboard(io.BytesIO):
    """A terminal on which the user answers yes, after something has happened."""

    def __init__(self, meanwhile: Meanwhile) -> None:
        super().__init__(b"y\n")
        self._meanwhile = meanwhile

    def isatty(self) -> bool:
        return True

    def read1(self, size: int | None = -1, /) -> bytes:
        if self.tell() == 0:
            self._meanwhile()
        return super().read1(size)


def confirm_in_shell(shell: Shell, command: str, meanwhile: Meanwhile) -> None:
    keyboard: Any = SlowKeyboard(meanwhile)
    result = shell(*command.split(), input=keyboard)
    assert result.exit_code == 0, result.stderr


@pytest.fixture(params=["shell", "dashboard"])
def act(request: pytest.FixtureRequest, client: Client, shell: Shell) -> Act:
    def in_dashboard(name: str, meanwhile: Meanwhile) -> None:
        action, _, state = name.partition(" ")
        dialog = Site(client).post(data={"action": action, "queue": "default", "state": state})
        (form,) = re.findall(r"hx-vals='([^']*)'", dialog.text)
        meanwhile()
        assert "toast good" in Site(client).post(data=json.loads(html.unescape(form))).text

    if request.param == "dashboard":
        return in_dashboard
    return lambda name, meanwhile: confirm_in_shell(shell, COMMANDS[name], meanwhile)


@pytest.mark.parametrize("action", ["cancel-tasks", "cancel-tasks ready", "purge-queue"])
def test_a_task_that_has_changed_its_state_is_cancelled_and_a_new_one_is_not(
    client: Client, act: Act, action: str
) -> None:
    ids = [client.tasks.enqueue("job").id for _ in range(2)]

    def start_one_and_add_one() -> None:
        claim_task(client)
        ids.append(client.tasks.enqueue("job").id)

    act(action, start_one_and_add_one)

    started, waiting, late = map(client.tasks.get, ids)
    assert (started.cancel_requested, waiting.state, late.state) == (True, "cancelled", "ready")


@pytest.mark.parametrize("action", ["requeue-dead-letters", "delete-dead-letters"])
def test_a_task_that_has_failed_again_is_included_and_a_new_one_is_not(
    client: Client, act: Act, dead_letter: Callable[..., str], action: str
) -> None:
    ids = [dead_letter()]

    def fail_again_and_add_one() -> None:
        client.tasks.retry(ids[0])
        fail(client, claim_task(client, "crawl"))
        ids.append(dead_letter())

    act(action, fail_again_and_add_one)

    assert client.dead_letters.ids() == ids[1:]


@pytest.mark.parametrize("action", COMMANDS)
def test_a_question_about_nothing_changes_nothing(
    client: Client, act: Act, dead_letter: Callable[..., str], action: str
) -> None:
    client.queues.set("default", max_backlog=10)

    act(action, lambda: (dead_letter(), client.tasks.enqueue("job")))

    assert (client.dead_letters.count(), client.queues.get("default").ready) == (1, 1)


def test_a_result_that_arrives_during_the_question_stays(client: Client, shell: Shell) -> None:
    task_id = client.tasks.enqueue("job").id
    claim = claim_task(client)

    confirm_in_shell(shell, "task purge-results", lambda: succeed(client, claim, 7))

    assert client.tasks.get(task_id).result == 7


def test_a_dead_message_that_arrives_during_the_question_stays(
    client: Client, shell: Shell
) -> None:
    with client.bus.subscribe("orders", group="audit", max_deliveries=1) as subscription:

        def fail_a_message() -> None:
            client.bus.publish("orders", 1)
            next(iter(subscription)).reject("unreadable")

        fail_a_message()
        confirm_in_shell(shell, "bus dead-letter purge --all", fail_a_message)

    assert len(client.bus.dead_letters.list()) == 1


@pytest.mark.integration
def test_cancelling_the_running_tasks_spares_those_that_follow_them(client: Client) -> None:
    """Each cancel frees the permit, and the worker starts the next task at once."""
    agent = Agent("stuck")

    @agent.task
    async def hang() -> None:
        await asyncio.Event().wait()

    client.limits.set("task:hang", concurrency=8)
    with InProcessWorker(client, agent):
        for _ in range(40):
            hang.enqueue(client)
        wait_until(lambda: client.queues.get("default").running == 8)

        assert client.tasks.cancel_many(state="running", force=True) == 8

        assert client.queues.get("default").cancelled == 8
        client.tasks.cancel_many(queue="default", force=True)


@pytest.mark.integration
def test_the_largest_selection_fits_into_a_form() -> None:
    ids = [child_id(new_id(), str(number), number % 16) for number in range(SELECTED_MAX + 1)]

    question = ask_about("Cancel", "task", ids, "")

    assert len(urlencode(question.params or {})) < MAX_BODY_BYTES
    assert "Repeat this for the other 1," in question.text


def test_a_damaged_selection_is_refused(client: Client) -> None:
    assert "selection is damaged" in Site(client).do("cancel-tasks", selection="e30")

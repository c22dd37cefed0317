"""What the pages tell an operator who looks for a cause, read without a browser."""

from __future__ import annotations

import html
import re

import pytest

from coordq import Client
from tests.interfaces.dashboard.dashboard_process import DashboardProcess

pytestmark = pytest.mark.integration


def read(dashboard: DashboardProcess, path: str) -> str:
    """The text of a page, without its tags."""
    content = dashboard.content(path, dashboard.cookie())
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", content)).split())


def test_a_backlog_does_not_hide_the_oldest_task(
    client: Client, dashboard: DashboardProcess
) -> None:
    """The overview's link leads to its reason, although it is not on the first page of the list."""
    oldest = client.tasks.enqueue("job", queue="mail")
    client.tasks.enqueue_many([("job", {})] * 60, queue="mail")

    overview = dashboard.content("/", dashboard.cookie())
    (link,) = map(html.unescape, re.findall(r'href="([^"]*)">Find out why', overview))

    assert oldest.id in dashboard.content(link, dashboard.cookie())
    assert client.tasks.why(oldest.id).replace("`", "") in read(dashboard, link)
    assert "No matching task" in read(dashboard, "/tasks?state=ready&queue=unknown")

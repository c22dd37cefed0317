"""A password inside a string is masked, whatever its argument is called."""

from __future__ import annotations

import pytest

from coordq import Agent, Client
from coordq.base.masking import MASK, mask_fields
from coordq.errors import InvalidArguments
from coordq.testing import run_burst
from tests.fixtures.commands import Shell

agent = Agent("databases")


@agent.task(max_attempts=1)
def copy(source: str) -> None:
    raise ConnectionError(f"cannot connect to {source}")


@pytest.mark.parametrize(
    "text",
    [
        "postgres://app:{}@db/shop",
        "clone https://:{}@example.org, please",
        "host=db password={} user=app",
        "https://example.org/?api_key={}&page=2",
    ],
)
def test_only_the_password_is_masked(text: str) -> None:
    assert mask_fields({"a": [text.format("hun@ter2")]}) == {"a": [text.format(MASK)]}


@pytest.mark.parametrize("text", ["http://host:80?to=a@b.org", "ssh://git@host", "max_tokens=9"])
def test_other_strings_are_shown(text: str) -> None:
    assert mask_fields(text) == text


def test_commands_and_logs_show_no_password_of_a_url(
    shell: Shell, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    task_id = copy.enqueue(client, "postgres://app:hunter2@db/shop").id
    run_burst(client, agent)

    for shown in (shell("show", task_id).stdout, shell("--json", "list").stdout, caplog.text):
        assert f"postgres://app:{MASK}@db/shop" in shown
        assert "hunter2" not in shown


def test_a_copied_mask_is_rejected(client: Client) -> None:
    run_burst(client, agent)

    with pytest.raises(InvalidArguments, match="give the real value"):
        client.catalog.check_arguments("copy", {"source": f"postgres://app:{MASK}@db/shop"})

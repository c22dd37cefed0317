"""Tests of `coordq bus`."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from coordq import Client
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.interfaces.cli.fleet.bus import channels
from tests.fixtures.commands import Shell
from tests.waiting import wait_until


def test_publish_sends_body_and_options(shell: Shell, client: Client) -> None:
    """KEY=VALUE pairs are the body."""
    with client.bus.subscribe("orders.*") as orders:
        message_id = shell.line(
            *("bus", "publish", "orders.created", "number=7", "tags:=[1]"),
            *("--sender", "me", "--kind", "news", "--priority", "critical"),
            *("--correlation-id", "order-7"),
        )
        delivery = orders.receive(10)

    assert delivery is not None
    message = delivery.message
    assert (message.id, message.body) == (message_id, {"number": 7, "tags": [1]})
    assert (message.sender, message.kind, message.priority) == ("me", "news", "critical")
    assert message.correlation_id == "order-7"


@pytest.mark.parametrize(
    ("words", "body"),
    [
        (["--text", "hello"], "hello"),
        (["--body", "[1, null]"], [1, None]),
        ([], {}),
    ],
)
def test_body_formats(shell: Shell, client: Client, words: list[str], body: object) -> None:
    """Text, JSON, or an empty object."""
    with client.bus.subscribe("news") as news:
        shell("bus", "publish", "news", *words)
        delivery = news.receive(10)

    assert delivery is not None
    assert delivery.body == body


def test_publish_a_file(shell: Shell, client: Client, tmp_path: object) -> None:
    """Each line is a message, in the same order."""
    file = f"{tmp_path}/bodies.jsonl"
    with open(file, "w") as lines:  # noqa: PTH123 - a path as a shell has it
        lines.write('{"n": 1}\n\n"two"\n')
    with client.bus.subscribe("news") as news:
        said = shell.json("bus", "publish", "news", "--file", file)
        bodies = [delivery.body for delivery in news.receive_many(2, 10)]

    assert len(said["ids"]) == 2
    assert bodies == [{"n": 1}, "two"]


def test_publish_warns_about_topics_without_consumers(shell: Shell) -> None:
    """The message is dropped, but this is not an error."""
    done = shell("bus", "publish", "nobody.cares")

    assert done.exit_code == 0
    assert "nobody.cares has no consumers: 1 message dropped" in done.stderr


def test_tail_as_a_group(shell: Shell, client: Client) -> None:
    """It acknowledges the messages of that group."""
    client.bus.add_group(ConsumerGroup("keeper", ("orders.*",)))
    client.bus.publish("orders.created", {"number": 7}, sender="me")

    line = shell.line("bus", "tail", "--group", "keeper", "--count", "1")
    (said,) = client.bus.groups()

    assert line.endswith('orders.created  from me  { "number": 7 }')
    assert (said.name, said.counters["handled"]) == ("keeper", 1)


def test_tail_ends_after_a_time_without_messages(shell: Shell, client: Client) -> None:
    """Its own group is removed."""
    assert shell("bus", "tail", "orders.*", "--for", "100ms").stdout == ""
    assert client.bus.groups() == [], "its group went with it"


def test_tail_as_json(shell: Shell, client: Client) -> None:
    """Each line is a document."""
    client.bus.add_group(ConsumerGroup("keeper", ("orders.*",)))
    client.bus.publish("orders.created", {"number": 7})

    said = shell.json("bus", "tail", "--group", "keeper", "--count", "1")

    assert (said["channel"], said["body"]) == ("orders.created", {"number": 7})


def test_tail_masks_secrets_unless_it_consumes_the_message(shell: Shell, client: Client) -> None:
    """A group has acknowledged the message, so nobody could read the real value afterwards."""
    client.bus.add_group(ConsumerGroup("keeper", ("orders.*",)))
    with ThreadPoolExecutor() as pool:
        watched = pool.submit(shell.json, "bus", "tail", "orders.*", "--count", "1", "--for", "60s")
        wait_until(lambda: len(client.bus.groups()) == 2)
        client.bus.publish("orders.created", {"api_key": "hunter2"})

    consumed = shell.json("bus", "tail", "--group", "keeper", "--count", "1")

    assert watched.result()["body"] == {"api_key": "**********"}
    assert consumed["body"] == {"api_key": "hunter2"}


def test_channels_and_groups_are_listed_and_shown(shell: Shell, client: Client) -> None:
    """As tables, as fields, and as JSON."""
    client.bus.add_group(ConsumerGroup("keeper", ("orders.*",)))
    client.bus.add_group(ConsumerGroup("@ada"))
    client.bus.publish("orders.created", {})
    client.bus.send("ada", {})

    assert {row["name"] for row in shell.json("bus", "list")} == {"orders.created", "@ada"}
    assert "groups\tkeeper" in shell("bus", "show", "orders.created").stdout
    assert "keeper\torders.*\t1\t" in shell("bus", "groups").stdout
    assert "@ada\tits mailbox" in shell("bus", "groups", "@ada").stdout


def test_capacity_is_set_and_reset(shell: Shell, client: Client) -> None:
    """`coordq bus show` has the new capacity."""
    client.bus.add_group(ConsumerGroup("keeper", ("orders.*",)))

    said = shell.line("bus", "capacity", "orders.*", "--max-entries", "5", "--max-bytes", "1M")

    assert said == "capacity of orders.*: 5 messages and 1.0 MiB"
    client.bus.publish("orders.created", {})
    assert client.bus.channel("orders.created").max_entries == 5
    shell("bus", "capacity", "orders.created", "--max-entries", "3", "--max-bytes", "2K")
    shown = shell("bus", "show", "orders.created").stdout
    assert "messages\t1 of 3\n" in shown
    assert " of 2.0 KiB\n" in shown
    assert shell.line("bus", "capacity", "orders.*", "--max-entries", "0").endswith("the default")


def test_one_limit_of_a_capacity_keeps_the_other(shell: Shell) -> None:
    """It is the channel's own, or that of the pattern which has applied to it."""
    shell("bus", "capacity", "**", "--max-bytes", "1G")
    shell("bus", "capacity", "orders.created", "--max-entries", "50000")
    shell("bus", "capacity", "@ada", "--max-entries", "3", "--max-bytes", "1K")
    shell("bus", "capacity", "@ada", "--max-bytes", "2K")

    assert [tuple(row.values()) for row in shell.json("bus", "capacity")] == [
        ("**", 10_000, 2**30),
        ("@ada", 3, 2048),
        ("orders.created", 50_000, 2**30),
    ]


def test_capacities_are_listed(shell: Shell, client: Client) -> None:
    """Channels with the default capacity are not in the list."""
    assert shell.json("bus", "capacity") == []
    client.bus.set_channel_capacity("orders.*", max_entries=5, max_bytes=2**20)
    client.bus.set_channel_capacity("@ada", max_entries=3, max_bytes=2048)

    assert "orders.*\t5\t1.0 MiB" in shell("bus", "capacity").stdout
    assert shell.json("bus", "capacity") == [
        {"channel": "@ada", "max_entries": 3, "max_bytes": 2048},
        {"channel": "orders.*", "max_entries": 5, "max_bytes": 2**20},
    ]


def make_dead_letter(client: Client) -> str:
    """Make a dead letter of the bus and return its id."""
    with client.bus.subscribe("orders.*", group="keeper") as orders:
        client.bus.publish("orders.created", {"number": 7})
        delivery = orders.receive(10)
        assert delivery is not None
        delivery.reject("no use")
    (letter,) = client.bus.dead_letters.list()
    return letter.id


def test_dead_letters_are_listed_and_requeued(shell: Shell, client: Client) -> None:
    """The group that gave up a message gets it again."""
    letter = make_dead_letter(client)

    assert "no use" in shell("bus", "dead-letter", "list").stdout
    assert shell.line("bus", "dead-letter", "requeue", letter) == "requeued 1 dead letter"
    with client.bus.subscribe(group="keeper") as again:
        delivery = again.receive(10)
    assert delivery is not None
    assert delivery.body == {"number": 7}


@pytest.mark.integration
def test_doctor_mentions_dead_messages(shell: Shell, client: Client) -> None:
    """`coordq dead-letter` shows only tasks, so they are easily overlooked."""
    assert "bus dead-letter" not in shell("doctor").stdout
    make_dead_letter(client)

    (found,) = (
        one
        for one in json.loads(shell("doctor", "--json").stdout)["checks"]
        if one["check"] == "messages"
    )

    assert "orders.created" in found["message"]
    assert found["message"].endswith("`coordq bus dead-letter list`")


def test_dead_letters_are_purged_by_filter(shell: Shell, client: Client) -> None:
    """It needs --yes without a terminal."""
    make_dead_letter(client)

    assert shell("bus", "dead-letter", "purge", "--all").exit_code == 2
    assert (
        shell.line("bus", "dead-letter", "purge", "--group", "other", "--yes")
        == "deleted 0 dead letters"
    )
    assert (
        shell.line("bus", "dead-letter", "purge", "--group", "keeper", "--yes")
        == "deleted 1 dead letter"
    )


BAD = {
    "a topic with a space": (["bus", "publish", "a b"], 2, "Topic 'a b'"),
    "a wildcard": (["bus", "publish", "orders.*"], 2, "Wildcards are for subscriptions"),
    "a topic of coordq's": (["bus", "publish", "task.done"], 2, "is reserved"),
    "two bodies": (["bus", "publish", "a", "x=1", "--text", "y"], 2, "Give the body only once"),
    "no JSON": (["bus", "publish", "a", "--body", "{"], 2, "For plain text use --text"),
    "a bare word": (["bus", "ask", "@ada", "hello"], 2, "For plain text use --text"),
    "no such file": (["bus", "publish", "a", "--file", "/no/file"], 2, "cannot be read"),
    "a file and a body": (
        ["bus", "publish", "a", "x=1", "--file", "-"],
        2,
        "cannot be combined with KEY=VALUE",
    ),
    "an unknown agent": (["bus", "publish", "@nobody"], 3, "nobody"),
    "no mailbox": (["bus", "publish", "@"], 2, "agent name"),
    "a bad expiry": (["bus", "publish", "a", "--expires", "soon"], 2, "soon"),
    "an agent asked as a topic": (
        ["bus", "ask", "ada", "--timeout", "1s"],
        3,
        "An agent is '@ada'",
    ),
    "nobody to ask": (["bus", "ask", "no.topic", "--timeout", "1s"], 3, "No group subscribes"),
    "an unknown agent to ask": (["bus", "ask", "@nobody", "--timeout", "1s"], 3, "nobody"),
    "nothing to listen to": (["bus", "tail"], 2, "Give topics"),
    "a bad pattern": (["bus", "tail", "a..b"], 2, "Pattern 'a..b'"),
    "a group that is not there": (["bus", "groups", "nobody"], 3, "no group"),
    "a channel that is not there": (["bus", "show", "no.topic"], 3, "has no messages"),
    "which dead letters": (["bus", "dead-letter", "requeue"], 2, "Select dead letters"),
    "ids and filters": (["bus", "dead-letter", "requeue", "0/1-0", "--all"], 2, "either ids, or"),
    "no id of a dead letter": (["bus", "dead-letter", "requeue", "x"], 2, "x"),
    "a dead letter that is none": (
        ["bus", "dead-letter", "requeue", "0/1-0"],
        3,
        "No dead letter was found",
    ),
    "half a bound": (["bus", "capacity", "a"], 2, "--max-entries"),
    "a negative bound": (["bus", "capacity", "a", "--max-entries", "-1"], 2, "entries"),
}


@pytest.mark.parametrize("case", BAD)
def test_bad_input_is_refused(shell: Shell, case: str) -> None:
    """The error says what to do."""
    words, code, said = BAD[case]

    done = shell(*words)

    assert done.exit_code == code, done.stderr
    assert said in done.stderr


def test_errors_as_json(shell: Shell) -> None:
    """They have a stable code."""
    done = shell("bus", "publish", "a b", "--json")

    assert json.loads(done.stderr)["error"]["code"] == "invalid-topic"


def test_delivery_fails_only_if_it_has_waited_in_vain(shell: Shell, client: Client) -> None:
    """A script can wait for consumers with it, and a mere look at a pending message is no error."""
    client.bus.add_group(ConsumerGroup("keeper", ("news",)))
    sent = client.bus.publish("news", 1)

    assert shell("bus", "delivery", sent.id).stdout.splitlines()[1].startswith("keeper\t")
    assert shell.json("bus", "delivery", sent.id)["groups"][0]["group"] == "keeper"
    assert shell("bus", "delivery", sent.id, "--wait", "1ms").exit_code == 1
    shell.line("bus", "tail", "--group", "keeper", "--count", "1")
    assert shell("bus", "delivery", sent.id, "--wait", "1m").exit_code == 0
    assert "behind" not in shell("bus", "show", "news").stdout
    assert "keeper\tnews\t0\t-\t" in shell("bus", "groups").stdout


def test_tail_names_a_kind_and_no_missing_sender(shell: Shell, client: Client) -> None:
    """A message from a plain client has no sender, which must not be printed as None."""
    client.bus.add_group(ConsumerGroup("keeper", ("news",)))
    client.bus.publish("news", 1, kind="flash")
    assert shell.line("bus", "tail", "--group", "keeper", "--for", "50ms").endswith(
        "  news  (flash)  1"
    )


def test_only_the_selected_dead_letters_are_changed(shell: Shell, client: Client) -> None:
    """A purge cannot be undone, and a filter that matches nothing must not mean everything."""
    letter = make_dead_letter(client)
    assert (
        "Delete 1 dead letter permanently?" in shell("bus", "dead-letter", "purge", letter).stderr
    )
    assert shell.json("bus", "dead-letter", "requeue", "--group", "other") == {"requeued": 0}


def test_a_channel_names_the_groups_that_are_behind_or_leaving(
    shell: Shell, client: Client
) -> None:
    """They are why it fills up. Without any, it has no such lines."""
    client.bus.add_group(ConsumerGroup("keeper", ("news",)))
    client.bus.publish("news", 1)
    view = client.bus.channel("news")

    busy = dict(channels._channel_fields(replace(view, leaving=("old",))))
    unused = dict(channels._channel_fields(replace(view, groups=(), lags={}, used_ms=0)))

    assert (busy["behind"], busy["leaving"]) == ("keeper (1)", "old")
    assert str(busy["last used"]).endswith(" ago")
    assert (unused["groups"], unused["last used"]) == ("none", "never")
    assert busy.keys() - unused.keys() == {"behind", "leaving"}
    assert "\t1\tkeeper\t" in shell("bus", "list").stdout
    shell("bus", "tail", "--group", "keeper", "--count", "1")
    assert "\t1\t-\t" in shell("bus", "list").stdout


def test_only_the_named_groups_are_listed(shell: Shell, client: Client) -> None:
    """A group that no consumer has joined says so."""
    for name in ("one", "two"):
        client.bus.add_group(ConsumerGroup(name, ("news",)))

    _, row = shell("bus", "groups", "two").stdout.splitlines()

    assert row.split("\t") == ["two", "news", "0", "-", *"000000", "never"]


def test_delivery_shows_what_is_known_in_each_state(shell: Shell, client: Client) -> None:
    """No deliveries so far are a 0, and what does not apply is a dash."""
    with client.bus.subscribe("news", group="keeper") as news:
        sent = client.bus.publish("news", 1)

        def row() -> list[str]:
            return shell("bus", "delivery", sent.id).stdout.splitlines()[1].split("\t")[1:]

        assert row() == ["waiting", "-", "0", "-"]
        delivery = news.receive(60)
        assert delivery is not None
        assert row() == ["held", client.bus.delivery(sent.id).groups[0].consumer, "1", "-"]
        delivery.reject("unreadable")
        assert row() == ["dead", "-", "-", "unreadable"]

"""Values in files and on the command line arrive as their writer meant them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

import coordq
from benchmarks.routes.routes_file import read_routes
from coordq.base.file_reader import as_value, parse
from coordq.interfaces.cli.task_arguments import read_arguments
from coordq.testing import InProcessWorker, run_burst
from coordq.work.flows.file.parser import parse_file
from coordq.work.values.ambiguous_values import (
    HEADER,
    AmbiguousValue,
    from_yaml,
    split_readings,
    text_reading,
    with_other_readings,
)
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

agent = coordq.Agent("typed")


@agent.task
async def take(
    text: str = "",
    *,
    number: float = 0,
    whole: int = 0,
    choice: Literal["1", "2"] | None = None,
    nested: dict[str, list[str]] | None = None,
    untyped: Any = None,
) -> list[Any]:
    """Returns what was given."""
    return [one for one in (text, number, whole, choice, nested, untyped) if one]


WORDS = st.one_of(
    st.from_regex(r"[-+]?[0-9]{1,4}([.:_eExo][-+]?[0-9]{1,4}){0,2}", fullmatch=True),
    st.sampled_from(["true", "False", "no", "on", "2026-01-31", "-0", ".5", "1.10"]),
)


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[coordq.Client]:
    """A client of the test's namespace."""
    with coordq.connect(redis_url, namespace=namespace) as made:
        yield made


def received(args: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    """The arguments that the handler gets."""
    signature, header = take.handler.signature, options.get("headers", {}).get(HEADER, "{}")
    sent = json.dumps(args).encode()
    return signature.bind_json(with_other_readings(sent, header, signature.errors_in(sent)))


@given(WORDS | st.sampled_from(["null", "[1,  2]", '{"a":1.10}']))
def test_a_text_parameter_gets_what_was_typed(word: str) -> None:
    """However much it looks like something else."""
    assert received(*read_arguments([f"text={word}"], None, {})) == {"text": word}


@given(st.floats(-1e9, 1e9), st.sampled_from(["", ".2f", "e", ".0f"]))
def test_a_number_parameter_gets_the_number(number: float, form: str) -> None:
    """However it is written."""
    word = format(number, form)

    assert received(*read_arguments([f"number={word}"], None, {})) == {"number": float(word)}
    assert as_value(parse(word, ".yaml")) == float(word)


@pytest.mark.quick
@given(st.lists(WORDS, min_size=1, max_size=4))
def test_texts_in_yaml_stay_as_they_were_written(words: list[str]) -> None:
    """At any depth, and as keys."""
    data = parse(f"{words[0]}:\n" + "".join(f"- {word}\n" for word in words), ".yaml")

    assert received(*split_readings({"nested": from_yaml(data)}, {})) == {
        "nested": {words[0]: words}
    }


def test_yaml_has_no_octal_and_no_base_60() -> None:
    """YAML 1.1 has both."""
    found = as_value(parse("[0644, 1:30, 1:30.5, 1_000, 0b1, 1e-3, 0x10, 0o10]", ".yaml"))

    assert found == ["0644", "1:30", "1:30.5", "1_000", "0b1", 0.001, 16, 8]


@pytest.mark.quick
def test_commands_leave_types_to_the_handler(client: coordq.Client, redis_url: str) -> None:
    """No worker runs while they are typed. `:=` says the type, and is not overruled."""
    shell = Shell(redis_url, client.namespace)
    pairs = ["text=10115", "number=1.50", "whole=1e3", "choice=2", "untyped=2.20"]
    typed, exact = shell.line("enqueue", "take", *pairs), shell.line("enqueue", "take", "text:=1")
    shell.line("schedule", "add", "s", "take", *pairs, "--every", "1h")
    scheduled = client.schedules.trigger("s")

    run_burst(client, agent)

    assert client.tasks.get(typed).result == scheduled.result() == ["10115", 1.5, 1000, "2", "2.20"]
    assert client.tasks.get(exact).state == "failed"


def test_messages_leave_types_to_the_listener(client: coordq.Client, redis_url: str) -> None:
    """Whether it takes fields or the whole body, published or asked."""
    shell, desk = Shell(redis_url, client.namespace), coordq.Agent("desk")
    heard: list[Any] = []

    @desk.on("orders")
    async def fields(order: str, price: float) -> None:
        heard.append((order, price))

    @desk.on()
    async def whole(body: dict[str, str]) -> None:
        heard.append(body["order"])

    with InProcessWorker(client, desk):
        wait_until(lambda: len(client.bus.groups()) >= 2, what="the listeners")
        shell.line("bus", "publish", "orders", "order=7", "price=1.50")
        shell.line("bus", "ask", "@desk", "order=8")
        wait_until(lambda: len(heard) == 2, what="the messages")

    assert set(heard) == {("7", 1.5), "8"}


FLOW = """
name: 2026
labels: {release: 1.10}
parameters: {minor: 3.20}
options: {queue: 7, max_attempts: 2, timeout: 1e2, headers: {build: 1.0}}
tasks:
  1: {task: take, args: {text: "${minor}", whole: 010, untyped: 0.50}}
  each: {task: take, after: 1, map: {over: [3.1, 3.10], into: text}}
  late: {task: take, args: {text: 1.10}, map: {over: 1, into: untyped}}
  all: {task: take, inputs: {untyped: each}, after: late}
"""


def test_a_flow_file_has_text_where_text_is_wanted(client: coordq.Client) -> None:
    """In names, labels, options, arguments and the items of maps."""
    handle = client.flows.run(parse_file(FLOW, Path("f.yaml")))

    run_burst(client, agent, queues=["7"])

    results = [client.tasks.get(one.id).result for one in client.tasks.list(state="succeeded")]
    for expected in (["3.20", 10, 0.5], [[["3.1"], ["3.10"]]], ["1.10", 0.5]):
        assert expected in results
    assert client.flows.get(handle.id).about["labels"] == {"release": "1.10"}


def test_other_files_have_text_where_text_is_wanted(
    client: coordq.Client, redis_url: str, tmp_path: Path
) -> None:
    """Agents, routes and phrases may look like numbers."""
    routes, topology = tmp_path / "r.yaml", tmp_path / "t.yaml"
    routes.write_text("routes: {404: {texts: [1.10], threshold: 0.50}}")
    topology.write_text("{kind: ring, members: [007, 1.10, 3], acyclic: false}")

    shown = Shell(redis_url, client.namespace).json(
        "fleet", "topology", "set", "--file", str(topology)
    )

    route = read_routes(routes).routes["404"]
    assert (list(route.texts), route.threshold) == (["1.10"], 0.5)
    assert shown["topology"]["members"] == ["007", "1.10", "3"]


@pytest.mark.parametrize(
    ("args", "readings", "location", "error_type", "expected"),
    [
        ({"a": 1}, {"a": {}}, ("a",), "string_type", {"a": "1"}),
        ({"a": 1}, {"a": {}}, ("a", "str", 0), "string_type", {"a": "1"}),
        ({"a": {"b": 1}}, {"a": {}}, ("a", "dict", "b"), "string_type", {"a": {"b": "1"}}),
        ({"a": 1}, {"a": {}}, ("a",), "greater_than", {"a": 1}),
        ({"a": 1}, {"b": {}}, ("a",), "string_type", {"a": 1}),
        ({"a": 1}, {"a": {}}, ("b",), "missing", {"a": 1}),
        ({"a": 1}, {"a": {"": "2"}}, ("a",), "string_type", {"a": 1}),
        ({"a": None}, {"a": {"": "~"}}, ("a",), "string_type", {"a": None}),
    ],
)
def test_only_another_spelling_replaces_a_value_that_should_be_text(
    args: dict[str, Any],
    readings: dict[str, Any],
    location: tuple[Any, ...],
    error_type: str,
    expected: dict[str, Any],
) -> None:
    """Headers may come from strangers, so one must not bring a value of its own."""
    error: Any = {"loc": location, "type": error_type}

    changed = with_other_readings(json.dumps(args).encode(), json.dumps(readings), [error])

    assert json.loads(changed) == expected


@pytest.mark.parametrize(
    ("value", "other", "expected"), [(1.1, "1.10", "1.10"), (1.1, "2", 1.1), ([1], "[1]", [1])]
)
def test_a_key_gets_the_text_of_a_number_only(value: Any, other: str, expected: Any) -> None:
    """And only if it spells that number."""
    assert text_reading("a", value, {HEADER: json.dumps({"a": {"": other}})}) == expected
    assert text_reading("a", value, "no mapping") == value


def test_a_reading_that_does_not_fit_into_the_headers_is_left_out() -> None:
    """The task is still enqueued, with the first reading of that parameter."""
    args = {"long": AmbiguousValue(1, {"": "0" * 100_000 + "1"}), "short": AmbiguousValue(2, {})}

    plain, options = split_readings(args, {})

    assert (plain, options) == ({"long": 1, "short": 2}, {"headers": {HEADER: '{"short":{}}'}})


def test_invalid_headers_are_left_to_the_check_of_the_options() -> None:
    """Which says what is wrong with them."""
    assert split_readings({"a": AmbiguousValue(1, {})}, {"headers": 7})[1] == {"headers": 7}

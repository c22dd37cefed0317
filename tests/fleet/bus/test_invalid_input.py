"""Invalid input is refused before anything is sent."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from coordq import Client
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError
from coordq.fleet.bus import model as bodies
from coordq.fleet.bus._sync.api import BusAPI
from coordq.fleet.bus.calls.publish import reply
from coordq.fleet.bus.model import Message, read_message

Wrong = Callable[[BusAPI], Any]
LOOP: list[Any] = []
LOOP.append(LOOP)
NOT_TEXT: Any = 7

REFUSED: list[tuple[str, Wrong]] = [
    ("invalid-topic", lambda bus: bus.publish("", 1)),
    ("invalid-topic", lambda bus: bus.publish("a..b", 1)),
    ("invalid-topic", lambda bus: bus.publish(".a", 1)),
    ("invalid-topic", lambda bus: bus.publish("a b", 1)),
    ("invalid-topic", lambda bus: bus.publish("a.*", 1)),
    ("invalid-topic", lambda bus: bus.publish("ä.b", 1)),
    ("invalid-topic", lambda bus: bus.publish("a\nb", 1)),
    ("invalid-topic", lambda bus: bus.publish("x" * 201, 1)),
    ("invalid-topic", lambda bus: bus.publish(".".join("a" * 17), 1)),
    ("invalid-topic", lambda bus: bus.publish(None, 1)),  # type: ignore[arg-type]
    ("invalid-topic", lambda bus: bus.publish("task.succeeded", 1)),
    ("invalid-topic", lambda bus: bus.publish("bus.gap", 1)),
    ("invalid-topic", lambda bus: bus.subscribe("a.**.b")),
    ("invalid-topic", lambda bus: bus.subscribe("a*.b")),
    ("invalid-topic", lambda bus: bus.subscribe(7)),  # type: ignore[arg-type]
    ("invalid-topic", lambda bus: bus.set_channel_capacity("a b", max_entries=1, max_bytes=1)),
    ("invalid-name", lambda bus: bus.send("", 1)),
    ("invalid-name", lambda bus: bus.send("ada lovelace", 1)),
    ("invalid-name", lambda bus: bus.subscribe("a", group="g g")),
    ("invalid-name", lambda bus: bus.subscribe("@")),
    ("invalid-name", lambda bus: bus.delete_group("")),
    ("agent-not-found", lambda bus: bus.send("nobody", 1)),
    ("agent-not-found", lambda bus: bus.ask("nobody", 1, timeout=60)),
    ("group-not-found", lambda bus: bus.ask("no.topic", 1, timeout=60)),
    ("group-not-found", lambda bus: bus.delete_group("nobody")),
    ("group-not-found", lambda bus: bus.group("nobody")),
    ("channel-not-found", lambda bus: bus.channel("a.b")),
    ("invalid-message", lambda bus: bus.publish("a", object())),
    ("invalid-message", lambda bus: bus.publish("a", {"n": float("nan")})),
    ("invalid-message", lambda bus: bus.publish("a", float("inf"))),
    ("invalid-message", lambda bus: bus.publish("a", {1: 2})),
    ("invalid-message", lambda bus: bus.publish("a", "\ud800")),
    ("invalid-message", lambda bus: bus.publish("a", LOOP)),
    ("invalid-message", lambda bus: bus.publish("a", 1, priority="urgent")),
    ("invalid-message", lambda bus: bus.publish("a", 1, priority=["low"])),
    ("invalid-message", lambda bus: bus.publish("a", 1, trace="00-xyz")),
    ("invalid-message", lambda bus: bus.publish("a", 1, schema=0)),
    ("invalid-message", lambda bus: bus.publish("a", 1, schema=True)),
    ("invalid-message", lambda bus: bus.publish("a", 1, kind="k" * 201)),
    ("invalid-message", lambda bus: bus.publish("a", 1, sender=7)),
    ("invalid-message", lambda bus: bus.publish("a", 1, sender="\ud800")),
    ("invalid-message", lambda bus: bus.publish("a", 1, id="mine")),
    ("invalid-message", lambda bus: bus.publish("a", 1, urgency=1)),
    ("invalid-message", lambda bus: bus.publish_many([("a",)])),  # type: ignore[list-item]
    ("payload-too-large", lambda bus: bus.publish("a", "x" * (1024 * 1024))),
    ("payload-too-large", lambda bus: bus.publish("a", "x" * (1024 * 1024), compress=True)),
    ("invalid-time", lambda bus: bus.publish("a", 1, expires=0)),
    ("invalid-time", lambda bus: bus.publish("a", 1, expires=timedelta(days=366))),
    ("invalid-time", lambda bus: bus.publish("a", 1, expires="soon")),
    ("invalid-time", lambda bus: bus.publish("a", 1, timeout=-1)),
    ("invalid-time", lambda bus: bus.subscribe("a", visibility_timeout=0)),
    ("invalid-time", lambda bus: bus.subscribe("a", visibility_timeout=True)),
    ("invalid-time", lambda bus: bus.subscribe("a", idle_timeout=-1)),
    ("invalid-time", lambda bus: bus.ask("a.b", 1, timeout=None)),  # type: ignore[arg-type]
    ("invalid-option", lambda bus: bus.publish("a", 1, on_full="drop")),
    ("invalid-option", lambda bus: bus.subscribe("a", max_deliveries=0)),
    ("invalid-option", lambda bus: bus.subscribe("a", max_deliveries=1.5)),  # type: ignore[arg-type]
    ("invalid-option", lambda bus: bus.subscribe("a", prefetch=0)),
    ("invalid-option", lambda bus: bus.subscribe(*[f"t{n}" for n in range(65)])),
    ("invalid-option", lambda bus: bus.subscribe()),
    ("invalid-option", lambda bus: bus.subscribe("@ada", "@bob")),
    ("invalid-option", lambda bus: bus.subscribe("@ada", group="other")),
    ("invalid-option", lambda bus: bus.set_channel_capacity("a", max_entries=-1, max_bytes=1)),
    ("invalid-option", lambda bus: bus.set_channel_capacity("a", max_entries=1, max_bytes=2**50)),
    ("invalid-option", lambda bus: bus.set_channel_capacity("a")),
    ("invalid-option", lambda bus: bus.dead_letters.requeue(NOT_TEXT)),
    ("invalid-message", lambda bus: bus.delivery(NOT_TEXT)),
    ("invalid-message", lambda bus: bus.publish("a", 1, trace=NOT_TEXT)),
    ("invalid-name", lambda bus: bus.ask(NOT_TEXT, 1)),
    ("invalid-name", lambda bus: bus.group(NOT_TEXT)),
    ("invalid-name", lambda bus: bus.channel("!g g")),
    ("invalid-topic", lambda bus: bus.publish(NOT_TEXT, 1, sender="ada")),
    ("invalid-topic", lambda bus: bus.publish_many([(["a"], 1)])),  # type: ignore[list-item]
    ("agent-not-found", lambda bus: bus.ask("@nobody", 1, timeout=60)),
    ("invalid-option", lambda bus: bus.dead_letters.requeue("17")),
    ("invalid-option", lambda bus: bus.dead_letters.purge("9/1-0")),
    ("invalid-message", lambda _: reply(Message("x", "a", 1), 1, sender="s", nonce="n")),
]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("code", "wrong"), REFUSED, ids=[f"{n}-{code}" for n, (code, _) in enumerate(REFUSED)]
)
def test_invalid_input_has_a_code_and_a_message(engine: Engine, code: str, wrong: Wrong) -> None:
    """Nothing was changed."""
    bus = Client(engine).bus

    with pytest.raises(CoordqError) as refused:
        wrong(bus)

    assert refused.value.code == code
    assert len(str(refused.value)) > 20
    assert bus.channels() == []


ENVELOPES = (
    b"",
    b"[]",
    b"{",
    b'{"i":7}',
    b'{"f":"x"}',
    b'{"i":"x","s":"2"}',
    b"\xff",
)


@pytest.mark.parametrize("header", ENVELOPES)
def test_a_malformed_envelope_becomes_a_dead_letter(header: bytes) -> None:
    """For the group that receives it."""
    with pytest.raises(ValueError):  # noqa: PT011 - any will do
        read_message("a", "normal", header, b"1")


@pytest.mark.parametrize("text", [b"", b"Z:", b"Z:junk", b"{", b"Z:" + b"\x78\x9c" + b"0" * 20])
def test_a_malformed_body_is_refused(text: bytes) -> None:
    """It raises ValueError."""
    with pytest.raises(ValueError):  # noqa: PT011 - any will do
        bodies.load(text)


def test_compressed_bodies_are_decoded() -> None:
    """Compression never makes a body larger."""
    large = {"words": ["again"] * 5_000}
    packed = bodies.dump(large, compress=True)

    assert packed.startswith(b"Z:")
    assert len(packed) < len(json.dumps(large)) / 10
    assert bodies.load(packed) == large
    assert bodies.dump("short", compress=True) == b'"short"'


@pytest.mark.integration
def test_a_decompression_bomb_is_refused() -> None:
    """A decompressed body is limited in size, too."""
    import zlib

    bomb = b"Z:" + zlib.compress(b'"' + b"0" * (50 * 1024 * 1024) + b'"')

    with pytest.raises(ValueError, match="longer than allowed"):
        bodies.load(bomb)


@pytest.mark.parametrize("option", ["visibility_timeout", "idle_timeout", "max_deliveries"])
def test_an_invalid_group_setting_is_named_as_written(client: Client, option: str) -> None:
    """The caller searches their code for this word."""
    given: dict[str, Any] = {option: -1}

    with pytest.raises(CoordqError, match=f"^{option}=-1"):
        client.bus.subscribe("a", **given)


@pytest.mark.parametrize("header", [b'{"f":"%b"}' % (b"x" * 22), b'{"i":"%b"]' % (b"x" * 22)])
def test_an_envelope_that_only_has_the_length_of_an_id_is_refused(header: bytes) -> None:
    """Envelopes of this length are read without a JSON parser."""
    with pytest.raises(ValueError, match=r"."):
        read_message("t.x", "normal", header, b"1")


def test_fields_of_a_newer_version_are_ignored() -> None:
    """Publishers may be upgraded before consumers."""
    message = read_message("t.x", "normal", b'{"i":"x","new":[1],"f":"ada"}', b"1")

    assert (message.id, message.sender) == ("x", "ada")

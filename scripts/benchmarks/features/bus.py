"""Rows of messages and sessions, beside plain streams and FastStream."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import batched
from typing import Any, Final

from benchmarks.features.service import Service
from benchmarks.features.testbed import Testbed, unique
from benchmarks.features.timing import TIMEOUT_S, Case, Side, TimeLimit
from coordq.errors import NotFound

GROUPS: Final = 50
IDLE_S: Final = 0.004
"""After this long, a worker has finished a lone message and waits again."""


def streams(bed: Testbed) -> Iterator[Case]:
    """Publishing and receiving without a worker."""
    publisher = bed.peer("connect")
    yield from _streams(bed, publisher, "300B", bed.text(300), bed.size(400), bed.size(2000))
    yield from _streams(bed, publisher, "100kB", bed.text(100_000), bed.size(100), bed.size(100))


def _add_many(raw: Any, body: object, amount: int) -> None:
    for numbers in batched(range(amount), 250, strict=False):
        with raw.pipeline(transaction=False) as pipeline:
            for _ in numbers:
                pipeline.xadd("kept", {"body": json.dumps(body)})
            pipeline.execute()


def _streams(  # noqa: PLR0917
    bed: Testbed, publisher: Service, label: str, text: str, few: int, many: int
) -> Iterator[Case]:
    bus, raw, body = bed.client.bus, bed.raw, {"text": text}

    def refill_ours(amount: int = 0) -> None:
        with suppress(NotFound):
            bus.delete_group("kept")
        with bus.subscribe("kept", group="kept"):
            bus.publish_many([("kept", body)] * amount)

    def refill_theirs(amount: int = 0) -> None:
        raw.delete("kept")
        raw.xgroup_create("kept", "kept", mkstream=True)
        _add_many(raw, body, amount)

    def receive(amount: int, at_once: int) -> None:
        with bus.subscribe("kept", group="kept") as subscription:
            while amount > 0:
                if at_once > 1:
                    deliveries = subscription.receive_many(at_once, TIMEOUT_S)
                    subscription.ack_many(deliveries)
                else:
                    delivery = subscription.receive(TIMEOUT_S)
                    assert delivery
                    delivery.ack()
                    deliveries = [delivery]
                amount -= sum(one.body == body for one in deliveries)

    def read(amount: int, at_once: int) -> None:
        while amount > 0:
            [(_, entries)] = raw.xreadgroup("kept", "one", {"kept": ">"}, count=max(at_once, 16))
            for some in batched(entries, at_once, strict=False):
                raw.xack("kept", "kept", *(entry_id for entry_id, _ in some))
            amount -= sum(json.loads(fields[b"body"]) == body for _, fields in entries)

    ours = partial(bed.ours, prepare=refill_ours)
    theirs = partial(bed.theirs, prepare=refill_theirs)
    one = ours(partial(bus.publish, "kept", body))
    xadd = theirs("XADD", lambda: raw.xadd("kept", {"body": json.dumps(body)}))
    yield Case(f"bus.publish.sync/{label}", 8, one, xadd, calls=few)
    one = ours(lambda: bed.run(partial(bed.async_client.bus.publish, "kept", body), few))
    peer = theirs("FastStream", partial(publisher.ask, "publish", "kept", body, few), publisher)
    yield Case(f"bus.publish.async/{label}", 4.5, one, peer, units=few)
    bulk = ours(partial(bus.publish_many, [("kept", body)] * many))
    pipelined = theirs("a pipeline of XADD", partial(_add_many, raw, body, many))
    yield Case(f"bus.publish_many/{label}", 2.5, bulk, pipelined, units=many)
    for name, amount, at_once in (("receive", few, 1), ("receive_many", many, 100)):
        side = ours(partial(receive, amount, at_once), prepare=partial(refill_ours, amount))
        reading, refill = partial(read, amount, at_once), partial(refill_theirs, amount)
        floor = theirs("XREADGROUP and XACK", reading, prepare=refill)
        yield Case(f"bus.{name}/{label}", 5.5, side, floor, units=amount)


@dataclass
class Audience:
    """A worker with listeners, and the same on FastStream. Their publishers do not count."""

    bed: Testbed
    worker: Service
    peer: Service
    publisher: Service

    def sides(
        self, topic: str, amount: int, text: str, *, keys: int = 0, groups: int = 1
    ) -> tuple[Side, Side]:
        """Publishes messages at once. With `keys`, coordq's are spread over that many topics."""
        bed = self.bed
        topics = [f"{topic}.k{number % keys}" if keys else topic for number in range(amount)]

        def publish(batch: dict[str, Any]) -> None:
            bed.client.bus.publish_many([(one, batch | {"text": text}) for one in topics])

        def publish_theirs(batch: dict[str, Any]) -> None:
            stream = "plain" if keys else topic  # one stream keeps its order anyway
            self.publisher.ask("publish_many", stream, batch | {"text": text}, amount)

        def deliver(send: Any) -> None:
            bed.batch(amount * groups, send)
            time.sleep(IDLE_S)

        ours, theirs = partial(deliver, publish), partial(deliver, publish_theirs)
        return (
            bed.ours(ours, self.worker, counts_caller=False),
            bed.theirs("FastStream", theirs, self.peer, counts_caller=False),
        )


def listeners(bed: Testbed) -> Iterator[Case]:
    """Listeners, questions and sessions in one worker."""
    worker = bed.worker("listeners", until="desk.plain")
    audience = Audience(bed, worker, bed.peer("listen"), bed.peer("connect"))
    text = bed.text(300)

    def burst(name: str, target: float, topic: str, nominal: int, keys: int = 0) -> Case:
        amount = bed.size(nominal)
        body = bed.text(100_000) if name.endswith("100kB") else text
        sides = audience.sides(topic, amount, body, keys=keys)
        return Case(f"bus.listener.{name}", target, *sides, units=amount)

    def deliver_one() -> None:
        bed.batch(1, lambda batch: bed.client.bus.publish("plain", batch | {"text": text}))

    yield burst("burst/300B", 0.4, "plain", 1200)
    yield burst("burst/100kB", 2.3, "plain", 100)
    yield burst("def/300B", 0.7, "threaded", 600)
    yield burst("relay/300B", 1.5, "relay", 500)
    yield Case("bus.listener.lone/300B", 2.5, *audience.sides("plain", 1, text), calls=40)
    latency = bed.ours(deliver_one, worker)
    yield Case("bus.listener.latency.wall/300B", 1, latency, TimeLimit("50 ms", 0.05), calls=40)
    yield from _questions(audience, "300B", text)
    yield from _questions(audience, "100kB", bed.text(100_000))
    yield from _sessions(audience, text)
    yield burst("ordered/1-key", 2.7, "ordered", 300, keys=1)
    yield burst("ordered/300-keys", 2, "ordered", 600, keys=bed.size(300))
    yield (many_topics := burst("topics/1000-topics", 2, "spread", 1000, keys=bed.size(1000)))
    lone, peer = audience.sides("spread", 1, text, keys=1)
    lone = replace(lone, prepare=cache(many_topics.ours.call))
    yield Case("bus.listener.lone/after-1000-topics", 2.5, lone, peer, calls=40)


def _requests(audience: Audience, text: str, amount: int) -> Side:
    call = partial(audience.publisher.ask, "request", {"text": text, "batch": ""}, amount)
    return audience.bed.theirs("FastStream's request", call, audience.publisher, audience.peer)


def _questions(audience: Audience, label: str, text: str) -> Iterator[Case]:
    bed, body, amount = audience.bed, {"text": text}, 50

    def ask() -> None:
        for _ in range(amount):
            bed.client.bus.ask("desk", body, timeout=60)

    def ask_async() -> None:
        bed.run(partial(bed.async_client.bus.ask, "desk", body, timeout=60), amount)

    peer = _requests(audience, text, amount)
    for name, call in (("sync", ask), ("async", ask_async)):
        ours = bed.ours(call, audience.worker)
        yield Case(f"bus.ask.{name}/{label}", 2.5, ours, peer, units=amount)


def _sessions(audience: Audience, text: str) -> Iterator[Case]:
    bed, publisher = audience.bed, audience.publisher
    open_session = partial(bed.client.sessions.open, agent="me", max_turns=5000)

    def say(batch: dict[str, Any]) -> None:
        session = open_session(unique(), participants=["guest"])
        for _ in range(batch["size"]):
            session.say(batch | {"text": text})

    def publish(batch: dict[str, Any]) -> None:
        publisher.ask("publish", "plain", batch | {"text": text}, batch["size"])

    def ask() -> None:
        session = open_session(unique(), participants=["desk"])
        for _ in range(50):
            session.ask("desk", {"text": text}, timeout=60)

    for nominal in (50, 900):
        turns = bed.size(nominal)
        ours = bed.ours(partial(bed.batch, turns, say), audience.worker)
        theirs = partial(bed.batch, turns, publish)
        peer = bed.theirs("FastStream, with its publisher", theirs, publisher, audience.peer)
        name = f"bus.session.say/{nominal}-turns"
        yield Case(name, 3, ours, peer, units=turns, is_long=nominal > 50)
    rate = TimeLimit("500 turns a second", 0.002)
    yield Case("bus.session.rate.wall/900-turns", 1, ours, rate, units=turns, is_long=True)
    asking = bed.ours(ask, audience.worker)
    yield Case("bus.session.ask/300B", 2, asking, _requests(audience, text, 50), units=50)


def fan_out(bed: Testbed) -> Iterator[Case]:
    """A worker with 50 consumer groups on one topic. An operation is a delivery."""
    worker = bed.worker("listeners", until="desk.plain", GROUPS=str(GROUPS))
    audience = Audience(bed, worker, bed.peer("listen_in_groups"), bed.peer("connect"))
    text, amount = bed.text(300), bed.size(40)
    sides = audience.sides("fan", amount, text, groups=GROUPS)
    yield Case("bus.fan_out.burst/50-groups", 0.4, *sides, units=amount * GROUPS)
    sides = audience.sides("fan", 1, text, groups=GROUPS)
    yield Case("bus.fan_out.lone/50-groups", 2, *sides, calls=8, units=GROUPS)
    sides = audience.sides("plain", 1, text)
    yield Case("bus.listener.lone/beside-50-groups", 2.5, *sides, calls=40)

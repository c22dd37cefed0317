"""Helpers for circuit breakers: report calls, read the state, and let time pass."""

from __future__ import annotations

from coordq.fleet.breakers import calls
from coordq.fleet.breakers.calls import BreakerReply, BreakerView, CallReport
from coordq.fleet.breakers.model import read_thresholds
from tests.work.shard_client import ShardClient

TEST_MS = 120_000


def still_window(shard: ShardClient) -> float:
    """A window whose tenths do not change during a test.

    Time passes by `pass_time` only.
    """
    now_ms = shard.now_ms()
    for seconds in range(3600, 2400, -10):
        if now_ms % (seconds * 100) < seconds * 100 - TEST_MS:
            return float(seconds)
    raise AssertionError


def read_breaker(shard: ShardClient, subject: str = "api") -> BreakerView:
    """The state of a breaker."""
    (view,) = shard.run(calls.get_breakers(subject))
    found: BreakerView = view
    return found


def report_calls(
    shard: ShardClient, good: int = 0, bad: int = 0, *, subject: str = "api"
) -> BreakerReply:
    """Report calls."""
    report = CallReport(calls=good + bad, failures=bad)
    reply: BreakerReply = shard.run(calls.record_calls(subject, report))
    return reply


def request_call(shard: ShardClient, subject: str = "api") -> BreakerReply:
    """Ask whether a call is allowed."""
    reply: BreakerReply = shard.run(calls.record_calls(subject, ask=True))
    return reply


def report_probe(
    shard: ShardClient, token: str, outcome: str, subject: str = "api"
) -> BreakerReply:
    """Report the result of a probe."""
    counted = {"good": (1, 0), "bad": (1, 1), "none": (0, 0)}[outcome]
    report = CallReport(calls=counted[0], failures=counted[1], token=token, outcome=outcome)
    reply: BreakerReply = shard.run(calls.record_calls(subject, report))
    return reply


def pass_time(shard: ShardClient, ms: int, subject: str = "api") -> None:
    """Let time pass: all times of the breaker move into the past, its window by whole tenths."""
    key = shard.key(f"breaker:{subject}")
    flat = shard.execute("HGETALL", key)
    fields = {flat[at].decode(): flat[at + 1].decode() for at in range(0, len(flat), 2)}
    thresholds = read_thresholds(fields.get("set", "").encode())
    tenths = int(ms // (thresholds.window * 100))
    for field, text in fields.items():
        if field in {"until", "since"} or field.startswith("@"):
            shard.execute("HSET", key, field, int(text) - ms)
        elif len(field) == 2 and field[0] == "b":
            number, *counts = text.split()
            shard.execute("HDEL", key, field)
            moved = int(number) - tenths
            shard.execute("HSET", key, f"~{field}", " ".join([str(moved), *counts]))
    _settle(shard, key)


def _settle(shard: ShardClient, key: str) -> None:
    """Store each tenth under its number modulo ten."""
    flat = shard.execute("HGETALL", key)
    for at in range(0, len(flat), 2):
        if flat[at].startswith(b"~b"):
            shard.execute("HDEL", key, flat[at])
            number = int(flat[at + 1].split()[0])
            shard.execute("HSET", key, f"b{number % 10}", flat[at + 1])

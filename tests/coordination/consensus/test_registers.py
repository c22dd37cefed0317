"""The stored form of a register, and what a writer concludes from it."""

from __future__ import annotations

import asyncio
import zlib
from dataclasses import replace

import pytest

from coordq.coordination.consensus.model import Register, RegisterWrite
from coordq.coordination.consensus.prefixed_store import ConflictRetries, gather_all
from coordq.errors import Conflict, NoMajority, OutcomeUnknown, UnrecognizedData

WRITE = RegisterWrite(b"value", 0, b"12345678")
STORED = WRITE.apply(Register()).encode()


def with_checksum(content: bytes) -> bytes:
    return content + zlib.crc32(content).to_bytes(4)


@pytest.mark.parametrize(
    "stored",
    [
        pytest.param(STORED.replace(b"value", b"valve"), id="a changed byte"),
        pytest.param(with_checksum(STORED[:5]), id="half a header"),
        pytest.param(with_checksum(STORED[:15]), id="half a write id"),
        pytest.param(with_checksum(b"cq9" + STORED[3:-4]), id="another format"),
    ],
)
def test_a_damaged_register_is_not_read(stored: bytes) -> None:
    """Append-only files have no checksum of their own."""
    with pytest.raises(UnrecognizedData, match="'k'"):
        Register.decode(stored, key="k")


def test_a_write_for_another_version_changes_nothing() -> None:
    """That makes it safe to repeat."""
    once = WRITE.apply(Register())

    assert WRITE.apply(once) == once == Register.decode(STORED, key="k")


def test_a_dropped_register_hides_the_outcome_of_a_write() -> None:
    """It may have been written and trimmed since. One that still exists tells who wrote it."""
    guarded = replace(WRITE, guards={"bounds": 0})

    assert guarded.result("k", WRITE.apply(Register()), was_sent=True).written
    assert not guarded.result("k", Register(), was_sent=False).written
    with pytest.raises(OutcomeUnknown):
        guarded.result("k", Register(), was_sent=True)


def test_a_writer_that_keeps_losing_gives_up_after_its_second_try() -> None:
    """The first may have used up the timeout with an outdated version."""
    retries = ConflictRetries("k", timeout_s=-1)
    retries.lost()

    with pytest.raises(Conflict, match="first 2 times"):
        retries.lost()


async def test_a_page_of_requests_fails_if_one_does() -> None:
    """Else a list would lack entries."""

    async def fail() -> None:
        raise NoMajority("Nobody answers.")

    with pytest.raises(NoMajority):
        await gather_all([asyncio.sleep(0), fail()])

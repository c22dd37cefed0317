"""Tests of the claim table that a parent reads while its child writes, or after it has died."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.base import clock
from coordq.base.ids import new_id
from coordq.work.worker.shared_claim_table import (
    ROW_SIZE,
    ClaimPhase,
    ClaimRecord,
    CounterField,
    SharedClaimTable,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

FENCES = st.integers(min_value=0, max_value=2**53)
MEMBERS = st.builds(lambda fence: f"{new_id()}|{fence}", FENCES)


@pytest.fixture
def table() -> Iterator[SharedClaimTable]:
    """A table for four claims on two shards."""
    table = SharedClaimTable.create(rows=4, shards=2)
    yield table
    table.close()


@given(MEMBERS, st.sampled_from(ClaimPhase), st.integers(min_value=0, max_value=2**62))
def test_written_claim_is_read(member: str, phase: ClaimPhase, deadline_ns: int) -> None:
    """A claim passes through unchanged: it is released after a crash."""
    table = SharedClaimTable.create(rows=2, shards=1)
    table.write(1, member.encode(), phase=phase, deadline_ns=deadline_ns)

    (found,) = table.claims()
    table.close()

    assert (found.row, found.member, found.phase, found.deadline_ns) == (
        1,
        member,
        phase,
        deadline_ns,
    )


def test_cleared_row_is_empty(table: SharedClaimTable) -> None:
    """A finished task must not be given back again."""
    table.write(0, f"{new_id()}|1".encode())

    table.clear(0)

    assert table.claims() == []


def test_reused_row_does_not_contain_the_old_claim(table: SharedClaimTable) -> None:
    """A lost claim is cancelled only if its row has not been reused since."""
    table.write(0, f"{new_id()}|1".encode())
    (old,) = table.claims()
    assert table.contains(old)

    table.write(0, f"{new_id()}|2".encode())

    assert not table.contains(old)


@given(st.integers(min_value=0, max_value=ROW_SIZE - 1), MEMBERS, MEMBERS)
def test_half_written_row_is_ignored(cut: int, before: str, after: str) -> None:
    """A child that is killed during a write leaves the old claim, the new one, or none."""
    table = SharedClaimTable.create(rows=1, shards=1)
    table.write(0, before.encode())
    old = os.pread(table.fd, ROW_SIZE, _origin(table))
    table.write(0, after.encode())
    new = os.pread(table.fd, ROW_SIZE, _origin(table))

    os.pwrite(table.fd, new[:cut] + old[cut:], _origin(table))
    read = {found.member for found in table.claims()}
    table.close()

    assert read <= {before, after}


@pytest.mark.long
def test_reader_never_sees_a_mixture_of_two_writes() -> None:
    """The parent reads while the child writes, without a lock."""
    table = SharedClaimTable.create(rows=1, shards=1)
    seen: set[ClaimRecord] = set()
    code = """
import sys
from coordq.work.worker.shared_claim_table import SharedClaimTable
table = SharedClaimTable(int(sys.argv[1]))
members = [(letter * 22 + "|" + digit * 16).encode() for letter, digit in zip("abcdef", "123456")]
while True:
    for at, member in enumerate(members):
        table.write(0, member, deadline_ns=at)
"""
    command = [sys.executable, "-c", code, str(table.fd)]
    with subprocess.Popen(command, pass_fds=(table.fd,)) as writer:
        try:
            wait_until(lambda: _read(table, seen) > 1, what="it to write while we read")
        finally:
            writer.kill()

    whole = {(letter * 22 + "|" + digit * 16, at) for at, (letter, digit) in _numbered()}
    assert {(found.member, found.deadline_ns) for found in seen} <= whole
    table.close()


def test_table_outlives_its_writer() -> None:
    """The parent releases what a killed child held."""
    table = SharedClaimTable.create(rows=1, shards=1)
    member = f"{new_id()}|77"
    code = """
import os, signal, sys
from coordq.work.worker.shared_claim_table import CounterField, SharedClaimTable
table = SharedClaimTable(int(sys.argv[1]))
table.put(CounterField.SUCCEEDED, 5)
table.write(0, sys.argv[2].encode())
os.kill(os.getpid(), signal.SIGKILL)
"""
    subprocess.run(
        [sys.executable, "-c", code, str(table.fd), member], pass_fds=(table.fd,), check=False
    )

    assert [found.member for found in table.claims()] == [member]
    assert table.get(CounterField.SUCCEEDED) == 5
    table.close()


def test_each_shard_is_confirmed_separately(table: SharedClaimTable) -> None:
    """One unreachable shard must not affect the others."""
    table.confirm(1, clock.monotonic() + 3600)

    assert [table.unconfirmed_s(shard) > 0 for shard in range(2)] == [True, False]


def test_other_files_are_refused(tmp_path_factory: pytest.TempPathFactory) -> None:
    """A wrong file descriptor must not be written to."""
    path = tmp_path_factory.mktemp("table") / "file"
    path.write_bytes(bytes(4096))
    fd = os.open(path, os.O_RDWR)

    with pytest.raises(ValueError, match="restart the worker"):
        SharedClaimTable(fd)
    os.close(fd)


def _read(table: SharedClaimTable, seen: set[ClaimRecord]) -> int:
    """Read very often; return how many different claims were seen by now."""
    seen.update(found for _ in range(100_000) if (found := table.read(0)) is not None)
    return len(seen)


def _origin(table: SharedClaimTable) -> int:
    return os.fstat(table.fd).st_size - table.rows * ROW_SIZE


def _numbered() -> Iterator[tuple[int, tuple[str, str]]]:
    return enumerate(zip("abcdef", "123456", strict=True))


def test_only_valid_claims_are_read() -> None:
    """The parent passes them to Redis. A key that would be cut is not even written."""
    table = SharedClaimTable.create(rows=2, shards=1)
    unknown_phase: Any = 9
    table.write(0, b"no id|1")
    table.write(1, f"{new_id()}|1".encode(), phase=unknown_phase)

    assert table.claims() == []
    with pytest.raises(ValueError, match="does not fit"):
        table.write(0, b"x" * 51)
    table.close()

"""Chapter 40. Account balances as a state machine over the log.

All who apply the same entries in the same order have the same state. A transfer is two entries in
one batch, so a crash cannot leave half of it. `if_last_index` appends it only if the balance that
was checked is still the latest, so nobody overdraws. There is no leader and no lock.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coordq

pytestmark = pytest.mark.integration

AGENTS = """
import random
import sys

import coordq
from coordq.errors import Conflict


class Bank:
    def __init__(self, consensus):
        self.consensus, self.log = consensus, consensus.log("bank")
        snapshot = consensus.get("snapshot")
        self.index, self.balances = snapshot.value or (0, {"ann": 100, "bob": 100, "eve": 100})

    def catch_up(self):
        for entry in self.log.read(after=self.index):
            account, change = entry.value
            self.balances[account] += change
            self.index = entry.index
        return self.balances

    def transfer(self, source, target, amount):
        while self.catch_up()[source] >= amount:
            try:
                self.log.append([[source, -amount], [target, amount]], if_last_index=self.index)
                return True
            except Conflict:
                pass  # another writer was first: check the balance again
        return False

    def save_snapshot(self):
        ours = [self.index, self.balances]
        # A newer snapshot stays: the log may already be trimmed up to it.
        self.consensus.update("snapshot", lambda old: old if old and old[0] > ours[0] else ours)
        self.log.trim(through=self.index)


if __name__ == "__main__":
    bank = Bank(coordq.connect(sys.argv[1]).consensus)
    while True:
        source, target = random.sample(list(bank.balances), 2)
        if bank.transfer(source, target, amount := random.randint(1, 100)):
            print(bank.index + 2, target, amount, flush=True)
"""


def test_the_sum_never_changes_while_writers_are_killed(
    embedded: str, folder: Path, agents: Any
) -> None:
    """Three processes transfer as fast as they can, and get SIGKILL one after the other."""
    command = [sys.executable, str(folder / "agents.py"), embedded]
    with coordq.connect(embedded) as client, ExitStack() as stack:
        bank = agents.Bank(client.consensus)
        writers, confirmed = [], []
        for _ in range(3):
            writer = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            writers.append(stack.enter_context(writer))
            stack.callback(writer.kill)

        for writer in writers:
            assert writer.stdout
            for _ in range(10):
                confirmed.append(writer.stdout.readline())
                balances = bank.catch_up().values()
                assert sum(balances) == 300
                assert min(balances) >= 0
            writer.kill()

        assert sum(bank.catch_up().values()) == 300
        stored = {f"{e.index} {e.value[0]} {e.value[1]}\n" for e in bank.log.read()}
        assert stored.issuperset(confirmed)


def test_a_snapshot_keeps_the_log_short(embedded: str, agents: Any) -> None:
    """A new process starts from the snapshot. One that is behind it gets NotFound (log-trimmed)."""
    with coordq.connect(embedded) as client:
        bank = agents.Bank(client.consensus)
        assert bank.transfer("ann", "bob", 70)
        assert not bank.transfer("ann", "eve", 70)
        bank.save_snapshot()
        assert bank.transfer("bob", "eve", 5)

        assert [entry.index for entry in bank.log.read()] == [3, 4]
        assert agents.Bank(client.consensus).catch_up() == {"ann": 30, "bob": 165, "eve": 105}

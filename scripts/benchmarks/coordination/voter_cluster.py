"""A group of voters on loopback, for tests and benchmarks."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from benchmarks.coordination.ports import HOST, reserve_ports
from benchmarks.coordination.voter_proxy import VoterProxy
from coordq.engine.consensus.store_url import StoreURL
from coordq.engine.consensus.voter_process import VoterProcess


class VoterCluster:
    """Voters that run inside a `with` block. formed: whether they are made a group.

    proxied: clients go through proxies, which `cut` needs and which cost time.
    """

    def __init__(
        self, size: int = 3, *, password: str = "", formed: bool = True, proxied: bool = False
    ) -> None:
        self.size = size
        self.voters: list[VoterProcess] = []
        self.addresses: list[str] = []
        """As clients reach the voters; spares follow the first `size`."""
        self.proxies: list[VoterProxy] = []
        self._password, self._formed, self._proxied = password, formed, proxied
        self._stack = ExitStack()

    @property
    def url(self) -> str:
        """The address of the store, with its first voters."""
        return self._store_url().text

    def _store_url(self) -> StoreURL:
        return StoreURL("quorum", tuple(self.addresses[: self.size]), password=self._password)

    def start_spare(self) -> str:
        """Starts an empty voter that is in no group; returns its address."""
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="coordq-voter-"))
        (port,) = reserve_ports(1, self._stack)
        voter = VoterProcess(Path(folder), port=port, password=self._password)
        voter.start()
        self._stack.callback(voter.kill)
        self.voters.append(voter)
        if self._proxied:
            (port,) = reserve_ports(1, self._stack)
            self.proxies.append(self._stack.enter_context(VoterProxy(port, voter.port)))
        self.addresses.append(f"{HOST}:{port}")
        return self.addresses[-1]

    def kill(self, index: int) -> None:
        """Ends a voter with SIGKILL."""
        self.voters[index].kill()

    def restart(self, index: int, *, wipe: bool = False) -> None:
        """Starts a voter again, after a kill if it runs. wipe: it has lost its disk."""
        self.kill(index)
        if wipe:
            shutil.rmtree(self.voters[index].directory)
        self.voters[index].start()

    def pause(self, index: int) -> None:
        """Freezes a voter with SIGSTOP."""
        self._signal(index, signal.SIGSTOP)

    def resume(self, index: int) -> None:
        """Lets a frozen voter continue."""
        self._signal(index, signal.SIGCONT)

    def cut(self, index: int) -> None:
        """Lets nothing pass between a voter and its clients; voters have no other links."""
        assert self._proxied, "cut() needs proxied=True"
        self.proxies[index].cut()

    def heal(self, index: int) -> None:
        """Undoes `cut`; what was sent meanwhile arrives now."""
        self.proxies[index].heal()

    def _signal(self, index: int, number: int) -> None:
        if self.voters[index].is_running:
            os.kill(self.voters[index].pid, number)

    def __enter__(self) -> Self:
        try:
            for _ in range(self.size):
                self.start_spare()
            if self._formed:
                from coordq.engine.consensus.voter_group import form_store

                with ThreadPoolExecutor(1) as thread:  # the caller may be in an event loop
                    thread.submit(asyncio.run, form_store(self._store_url(), timeout_s=60)).result()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

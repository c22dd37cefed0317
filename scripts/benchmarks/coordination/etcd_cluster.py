"""A private etcd cluster on loopback, whose members can be killed, paused and cut off."""

from __future__ import annotations

import http.client
import json
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Self

from benchmarks.coordination.ports import HOST, reserve_ports
from benchmarks.coordination.voter_proxy import VoterProxy
from benchmarks.processes import wait_until
from chaos.system import process_tree
from coordq.base.background_tasks import BackgroundTasks


def find_etcd() -> str | None:
    """Returns the etcd on PATH, else the one that scripts/install/etcd has put beside Python."""
    return shutil.which("etcd") or shutil.which("etcd", path=Path(sys.executable).parent)


class EtcdCluster:
    """Starts members with pre-vote, and ends them with its block. Any thread may inject faults.

    proxied: clients and peers go through proxies, which `cut` needs and which cost time.
    election_ms: etcd's election timeout; the default is etcd's. words: more arguments for etcd.
    tls: how to reach members that `words` give a certificate.
    """

    def __init__(
        self,
        size: int = 3,
        *,
        proxied: bool = False,
        election_ms: int = 1000,
        words: Sequence[str] = (),
        tls: ssl.SSLContext | None = None,
    ) -> None:
        binary = find_etcd()
        if binary is None:
            raise FileNotFoundError("there is no etcd on PATH; run scripts/install/etcd")
        self.addresses: list[str] = []
        """Of all members and spares; methods take an index of this list."""
        self.proxies: list[VoterProxy] = []
        self._peer_proxies: list[VoterProxy] = []
        self._ports: list[range] = []
        """Of each member: the advertised client and peer port first, those it listens on last."""
        self._commands: dict[int, list[str]] = {}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._proxied = proxied
        self._tls = tls
        self._closed = threading.Event()
        self._command = [
            binary,
            *(f"--election-timeout={election_ms}", f"--heartbeat-interval={election_ms // 10}"),
            *(
                "--pre-vote=true",
                "--auto-compaction-retention=1h",
                "--logger=zap",
                "--log-level=warn",
            ),
            f"--initial-cluster-token={secrets.token_hex(8)}",
            *words,
        ]
        self._stack = ExitStack()
        folder = tempfile.TemporaryDirectory(prefix="coordq-etcd-")
        self.folder = Path(self._stack.enter_context(folder))
        # a process dies with the thread that started it, so one thread starts them all
        self._starter = self._stack.enter_context(ThreadPoolExecutor(1))
        self._spare_threads: list[threading.Thread] = []
        try:
            members = [self._reserve() for _ in range(size)]
            for index in members:
                self._start(index, members, "new")
            wait_until(lambda: all(self.status(i).get("leader") for i in members), "etcd starts")
        except BaseException:
            self.close()
            raise
        self.url = f"etcd{'+tls' if tls else ''}://{','.join(self.addresses)}"
        self.version: str = wait_until(lambda: self.status(0), "etcd answers")["version"]

    def _reserve(self) -> int:
        ports = reserve_ports(4 if self._proxied else 2, self._stack)
        if self._proxied:
            self.proxies.append(self._stack.enter_context(VoterProxy(ports[0], ports[2])))
            self._peer_proxies.append(self._stack.enter_context(VoterProxy(ports[1], ports[3])))
        self._ports.append(ports)
        self.addresses.append(f"{HOST}:{ports[0]}")
        return len(self.addresses) - 1

    def _peer_url(self, index: int) -> str:
        return f"http://{HOST}:{self._ports[index][1]}"

    def _start(self, index: int, members: list[int], state: str) -> None:
        scheme = "https" if self._tls else "http"
        ports = self._ports[index]
        self._commands[index] = [
            *self._command,
            *(f"--name=m{index}", f"--data-dir={self.folder}/m{index}"),
            f"--advertise-client-urls={scheme}://{self.addresses[index]}",
            f"--listen-client-urls={scheme}://{HOST}:{ports[-2]}",
            f"--initial-advertise-peer-urls={self._peer_url(index)}",
            f"--listen-peer-urls=http://{HOST}:{ports[-1]}",
            f"--initial-cluster={','.join(f'm{i}={self._peer_url(i)}' for i in members)}",
            f"--initial-cluster-state={state}",
        ]
        self.restart(index)

    def call(
        self, index: int, path: str, body: object, *, token: str = "", timeout_s: float = 30
    ) -> dict[str, Any]:
        """Sends a request to a member, past its proxy; returns {} if it does not answer."""
        port = self._ports[index][-2]
        connection = (
            http.client.HTTPSConnection(HOST, port, timeout=timeout_s, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(HOST, port, timeout=timeout_s)
        )
        try:
            with closing(connection):
                headers = {"Authorization": token} if token else {}
                connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
                return dict(json.loads(connection.getresponse().read()))
        except OSError, ValueError, http.client.HTTPException:
            return {}

    def status(self, index: int) -> dict[str, Any]:
        """Returns a member's own status, with `leader` and `raftTerm`; {} if it does not answer."""
        return self.call(index, "maintenance/status", {}, timeout_s=1)

    def leader(self) -> int:
        """Waits for a leader, and returns the index of the one with the highest term."""

        def leaders() -> list[tuple[int, int]]:
            return [
                (int(status["raftTerm"]), index)
                for index, status in enumerate(map(self.status, range(len(self.addresses))))
                if "leader" in status and status["leader"] == status["header"]["member_id"]
            ]

        return max(wait_until(leaders, "etcd has a leader"))[1]

    def kill(self, index: int) -> None:
        """Sends SIGKILL, and waits for the end."""
        if process := self._processes.get(index):
            process.kill()
            process.wait()

    def restart(self, index: int) -> None:
        """Starts a member on its data. Does not wait: etcd serves only once it has a majority."""
        self.kill(index)
        self._processes[index] = self._starter.submit(
            process_tree.spawn, self._commands[index], output=self.folder / f"m{index}.log"
        ).result()

    def pause(self, index: int) -> None:
        """Sends SIGSTOP."""
        self._processes[index].send_signal(signal.SIGSTOP)

    def resume(self, index: int) -> None:
        """Sends SIGCONT."""
        self._processes[index].send_signal(signal.SIGCONT)

    def cut(self, index: int, *, clients: bool = True) -> None:
        """Cuts a member off from its peers in both directions, and by default from clients."""
        assert self._proxied, "cut() needs proxied=True"
        if clients:
            self.proxies[index].cut()
        for other, proxy in enumerate(self._peer_proxies):
            proxy.cut(b"" if other == index else self._sender_header(index))

    def heal(self, index: int) -> None:
        """Undoes `cut`."""
        self.proxies[index].heal()
        for other, proxy in enumerate(self._peer_proxies):
            proxy.heal(b"" if other == index else self._sender_header(index))

    def _sender_header(self, index: int) -> bytes:
        return f"X-Peerurls: {self._peer_url(index)}\r\n".encode()

    def start_spare(self) -> str:
        """Returns the address of a new member, which starts as soon as somebody has added it."""
        index = self._reserve()
        self._spare_threads.append(BackgroundTasks.start_thread(self._start_once_added, index))
        return self.addresses[index]

    def _start_once_added(self, index: int) -> None:
        """Starts it again if it ends at once, as when it has asked a member that lags."""
        while not self._closed.wait(0.1) and not (self.folder / f"m{index}/member/wal").exists():
            if index in self._processes and self._processes[index].poll() is None:
                continue
            for other in list(self._processes):
                reply = self.call(other, "cluster/member/list", {}, timeout_s=0.5)
                urls = {member["peerURLs"][0] for member in reply.get("members", [])}
                members = [i for i in range(len(self._ports)) if self._peer_url(i) in urls]
                if index in members:
                    self._start(index, members, "existing")
                    break

    def close(self) -> None:
        """Ends all members and removes their data."""
        self._closed.set()
        for thread in self._spare_threads:
            thread.join()
        for index in self._processes:
            self.kill(index)
        self._stack.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

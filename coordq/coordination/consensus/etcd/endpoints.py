"""Routes requests to a responsive etcd member, with failover, login and identity checks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.coordination.consensus.etcd.gateway import (
    IDLE_CONNECTIONS_MAX,
    EtcdHTTP,
    EtcdJSON,
    EtcdRequestFailed,
)
from coordq.coordination.consensus.etcd.version import grade_etcd_version
from coordq.coordination.consensus.model import store_replaced
from coordq.coordination.consensus.store_url import StoreURL, parse_address
from coordq.errors import NoMajority, StoreAccessDenied, UnsafeServer, suppress_errors

REQUEST_TIMEOUT_MIN_S: Final = 0.2
REQUEST_TIMEOUT_MAX_S: Final = 5.0
KEEP_TIMEOUT_S: Final = 1.0
SKIP_SILENT_S: Final = 2.0
"""How long an unresponsive member is skipped.

Without skipping, each request to the member would wait for its full timeout, and also increase the
adaptive timeout for later requests.
"""
LOGIN_TIMEOUT_S: Final = 2.0
"""Extra time for a login, because etcd computes a slow password hash."""
RETRY_PAUSE_S: Final = 0.1
REFRESH_S: Final = 30.0
NO_ANSWER: Final = "no answer in time"
OTHER_CLUSTER: Final = "it belongs to another etcd cluster"


class RequestTimeout:
    """An adaptive timeout for etcd requests, normally four times the round-trip time.

    The timeout grows while requests time out, and returns to normal after a successful read or
    write. Reads must count too, because some clients never write, such as a candidate waiting to be
    elected.
    """

    def __init__(self) -> None:
        self.measured_s = REQUEST_TIMEOUT_MIN_S
        self._backoff_s = self._backoff_until = 0.0

    def seconds(self, *, now: float) -> float:
        """Returns the timeout of the next request."""
        return max(self.measured_s, self._backoff_s if now < self._backoff_until else 0)

    def record_expiry(self, timeout_s: float, *, now: float) -> None:
        """Increases the timeout after a request has timed out after `timeout_s`."""
        self._backoff_s = min(max(self.seconds(now=now), 1.25 * timeout_s), REQUEST_TIMEOUT_MAX_S)
        self._backoff_until = inf

    def end_backoff(self, *, now: float) -> None:
        """Schedules the increased request timeout to return to normal after KEEP_TIMEOUT_S.

        Called after a successful request. The reset is delayed because a slower concurrent call may
        still need the increased timeout for its retry.
        """
        self._backoff_until = min(self._backoff_until, now + KEEP_TIMEOUT_S)

    def record_reply(self, round_trip_s: float, *, is_commit: bool) -> None:
        """Updates the timeout with a measured round trip.

        Only a commit's round trip can shorten the timeout. Other requests may be faster because
        they need no majority, and would make the timeout too short for commits.
        """
        mean_s = 0.8 * self.measured_s + 0.2 * 4 * round_trip_s
        floor_s = REQUEST_TIMEOUT_MIN_S if is_commit else self.measured_s
        self.measured_s = min(max(mean_s, floor_s), REQUEST_TIMEOUT_MAX_S)


class EtcdEndpoints:
    """Sends requests to one etcd member until it fails, and then moves to the next member.

    Addresses from the URL are tried first, followed by addresses that the members advertise.
    """

    def __init__(self, url: StoreURL) -> None:
        self.url = url
        self.http = EtcdHTTP(url)
        self.addresses = url.addresses
        self.current = url.addresses[0]
        self.member_ids: dict[str, str] = {}
        """The ID of the member that last answered at each address in the URL."""
        self.versions: dict[str, str] = {}
        """The etcd version at each address."""
        self.cluster_id = ""
        self.request_timeout = RequestTimeout()
        self._url_checked = False
        self._skip_until: dict[str, float] = {}
        self._refresh_at = 0.0
        self._login_lock = asyncio.Lock()
        self._url_lock = asyncio.Lock()
        self._attempt_permits = asyncio.Semaphore(IDLE_CONNECTIONS_MAX)
        """Limits concurrent requests, so that a burst of calls does not cause timeouts."""

    async def run[T](self, attempt: Callable[[str], Awaitable[T]], *, timeout_s: float) -> T:
        """Calls `attempt(address)` until it succeeds. Raises NoMajority after `timeout_s`."""
        failures: dict[str, EtcdRequestFailed] = {}
        deadline = clock.monotonic() + timeout_s
        attempts = 0
        while (left_s := deadline - clock.monotonic()) > 0:
            address = self.current
            try:
                async with asyncio.timeout(left_s), self._attempt_permits:
                    async with self._url_lock:
                        await self._check_url(left_s / 2)
                    address = self.current
                    await self._refresh(address)
                    result = await attempt(address)
                    self.request_timeout.end_backoff(now=clock.monotonic())
                    return result
            except EtcdRequestFailed as failure:
                failures[address] = failure
            except TimeoutError:
                failures.setdefault(address, EtcdRequestFailed(NO_ANSWER))
            self.fail_over(address)
            self._raise_if_final(failures)
            attempts += 1
            if attempts % len(self.addresses) == 0:
                pause_s = RETRY_PAUSE_S * random.uniform(0.5, 1)
                await asyncio.sleep(min(pause_s, deadline - clock.monotonic()))
        reasons = "; ".join(f"{address}: {failure}" for address, failure in failures.items())
        raise NoMajority(
            f"No majority of {self.url} answered within {timeout_s:.3g} s ({reasons}). "
            "See `coordq consensus status`.",
            url=self.url.shown,
        )

    async def run_on_any[T](self, attempt: Callable[[str], Awaitable[T]], *, timeout_s: float) -> T:
        """Like `run`, but also asks all etcd members in parallel if the current member is slow.

        Use this for reads that a single member can answer. `run` is unreliable for such reads
        during a partition. All calls share one current member, and each failing call switches to
        the next. `run` might therefore never ask the one member that is reachable.
        """

        async def ask(address: str) -> T:
            while True:
                await asyncio.sleep(min(REQUEST_TIMEOUT_MIN_S, timeout_s / 2))
                if self._url_checked:
                    with suppress(EtcdRequestFailed):
                        async with self._attempt_permits:
                            await self._check_member(address)
                            return await attempt(address)

        calls = (self.run(attempt, timeout_s=timeout_s), *map(ask, self.addresses))
        tasks = [BackgroundTasks.start_awaited(call) for call in calls]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            await cancel_and_wait(*tasks)

    def fail_over(self, failed: str) -> None:
        """Switches to the next responsive member, unless a concurrent call already switched."""
        if self.current == failed:
            position = self.addresses.index(failed) + 1 if failed in self.addresses else 0
            in_turn = self.addresses[position:] + self.addresses[:position]
            now = clock.monotonic()
            self._skip_until = {
                address: end for address, end in self._skip_until.items() if end > now
            }
            answering = (address for address in in_turn if address not in self._skip_until)
            self.current = next(answering, in_turn[0])
            self._refresh_at = 0.0

    def _raise_if_final(self, failures: dict[str, EtcdRequestFailed]) -> None:
        """Raises if retrying is futile: the wrong cluster answered, or TLS fails everywhere."""
        foreign = sum(str(failures.get(address)) == OTHER_CLUSTER for address in self.url.addresses)
        if 2 * foreign > len(self.url.addresses) and failures.keys() >= set(self.addresses):
            raise store_replaced(f"another etcd cluster answers at {self.url}")
        if all(
            address in failures and failures[address].is_tls_error for address in self.addresses
        ):
            raise StoreAccessDenied(
                f"TLS with {self.url} failed: {failures[self.addresses[0]]}. Check the scheme, "
                "ssl_ca_certs, ssl_certfile and ssl_keyfile in the URL."
            )

    async def call(
        self,
        address: str,
        path: str,
        body: EtcdJSON,
        *,
        needs_leader: bool = False,
        extra_s: float = 0.0,
    ) -> EtcdJSON:
        """Sends a request to one member, and logs in if that is needed.

        Args:
            needs_leader: If true, a member that has no leader rejects the request immediately.
            extra_s: Seconds that are added to the usual timeout.
        """
        token = self.http.token
        try:
            return await self._send(address, path, body, needs_leader=needs_leader, extra_s=extra_s)
        except EtcdRequestFailed as failure:
            if not failure.needs_login:
                raise
        async with self._login_lock:
            if self.http.token in {token, ""}:
                await self._log_in(address)
        return await self._send(address, path, body, needs_leader=needs_leader, extra_s=extra_s)

    async def _log_in(self, address: str) -> None:
        if not self.url.password:
            raise StoreAccessDenied(f"{self.url} needs a login. Add USER:PASSWORD@ to the URL.")
        # Clear the token, because etcd rejects a login that carries an expired token.
        self.http.token = ""
        login = {"name": self.url.username, "password": self.url.password}
        reply = await self._send(
            address, "/v3/auth/authenticate", login, needs_leader=True, extra_s=LOGIN_TIMEOUT_S
        )
        self.http.token = reply.get("token", "")

    async def _send(
        self,
        address: str,
        path: str,
        body: EtcdJSON | None,
        *,
        needs_leader: bool = False,
        extra_s: float = 0.0,
    ) -> EtcdJSON:
        began = clock.monotonic()
        timeout_s = self.request_timeout.seconds(now=began)
        try:
            async with asyncio.timeout(timeout_s + extra_s):
                reply = await self.http.request(address, path, body, needs_leader=needs_leader)
        except TimeoutError:
            self.request_timeout.record_expiry(timeout_s, now=clock.monotonic())
            # If the request did not need etcd's leader, only this member can be to blame for the
            # timeout. Avoid the member for a while.
            if not needs_leader:
                self._skip_until[address] = clock.monotonic() + SKIP_SILENT_S
            raise EtcdRequestFailed(NO_ANSWER) from None
        self.request_timeout.record_reply(clock.monotonic() - began, is_commit=path == "/v3/kv/txn")
        if body is not None:
            self.check_cluster(reply)
        return reply

    def check_cluster(self, reply: EtcdJSON) -> None:
        """Rejects a reply whose etcd cluster ID differs from the ID in the first reply."""
        header = reply.get("header")
        if not isinstance(header, dict) or "cluster_id" not in header:
            raise EtcdRequestFailed("it is not etcd")
        self.cluster_id = self.cluster_id or header["cluster_id"]
        if header["cluster_id"] != self.cluster_id:
            raise EtcdRequestFailed(OTHER_CLUSTER)

    async def _check_url(self, timeout_s: float) -> None:
        """Verifies once that all addresses in the URL belong to the same cluster.

        If the URL mixed two clusters, its clients could elect two leaders.
        """
        if self._url_checked:
            return

        async def check(address: str) -> None:
            async with asyncio.timeout(timeout_s):
                await self._check_member(address)

        addresses = self.url.addresses
        results = await asyncio.gather(*map(check, addresses), return_exceptions=True)
        for address, result in zip(addresses, results, strict=True):
            if str(result) == OTHER_CLUSTER:
                raise UnsafeServer(
                    f"{self.url} names members of different etcd clusters, one of them at "
                    f"{address}. Name the members of one cluster."
                )
            if result and not isinstance(result, EtcdRequestFailed | TimeoutError):
                raise result
        if None in results:
            self._url_checked = True
            self.current = addresses[results.index(None)]  # Use the first healthy member.

    async def _refresh(self, address: str) -> None:
        if clock.monotonic() >= self._refresh_at:
            await self._check_member(address)
            if address == self.current:
                self._refresh_at = clock.monotonic() + REFRESH_S

    async def _check_member(self, address: str) -> None:
        reply = await self._send(address, "/version", None)
        self.versions[address] = str(reply.get("etcdserver"))
        level, message = grade_etcd_version(self.versions[address])
        if level == "refuse":
            raise UnsafeServer(f"{address}: {message}", address=address)
        await self.list_members(address)

    async def list_members(self, address: str) -> list[EtcdJSON]:
        """Returns the member list of one server, and remembers the voters' addresses."""
        reply = await self.call(address, "/v3/cluster/member/list", {})
        if address in self.url.addresses:
            self.member_ids[address] = reply["header"].get("member_id", "")
        members: list[EtcdJSON] = reply.get("members", [])
        voters = [self.addresses_of(member) for member in members if not member.get("isLearner")]
        learned = [addresses[0] for addresses in voters if addresses]
        self.addresses = tuple(dict.fromkeys([*self.url.addresses, *learned]))
        return members

    def addresses_of(self, member: EtcdJSON) -> list[str]:
        """Returns a member's client addresses, with addresses from the URL first.

        The list is empty if the member has never started.
        """
        addresses = [address for address, known in self.member_ids.items() if known == member["ID"]]
        for url in member.get("clientURLs", []):
            with suppress_errors("invalid-url"):  # Skip URLs such as Unix sockets.
                addresses.append(parse_address(url.partition("://")[2]))
        return sorted(addresses, key=lambda address: address not in self.url.addresses)

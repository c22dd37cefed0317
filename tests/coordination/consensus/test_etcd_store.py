"""Tests what only etcd has: its leader, its log, learners, logins, TLS and its quota."""

from __future__ import annotations

import asyncio
import gc
import shlex
import shutil
import socket
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.coordination.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.coordination.ports import reserve_ports
from chaos.system import process_tree
from coordq import errors
from coordq.coordination.consensus.etcd.endpoints import (
    REQUEST_TIMEOUT_MIN_S,
    EtcdEndpoints,
    RequestTimeout,
)
from coordq.coordination.consensus.etcd.gateway import EtcdHTTP, EtcdRequestFailed
from coordq.coordination.consensus.etcd.store import PAGE_KEYS
from coordq.coordination.consensus.etcd.version import grade_etcd_version
from coordq.coordination.consensus.model import ConsensusStoreProtocol
from coordq.coordination.consensus.store_url import parse_store_url
from tests.coordination.consensus.stores import (
    LONG_S,
    SHORT_S,
    new_write,
    opened,
    put,
    start_cluster,
    wait_for_voters,
)
from tests.stream_servers import close_server
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.integration


def one_member(*words: str, **options: Any) -> Any:
    return start_cluster(1, election_ms=100, words=words, **options)


@pytest.fixture(scope="module")
def etcd() -> Iterator[EtcdCluster]:
    with one_member(proxied=True) as cluster:
        yield cluster


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


async def test_a_fresh_read_goes_through_the_raft_log_of_old_versions(
    etcd: EtcdCluster, namespace: str
) -> None:
    """A stale one does not, and neither makes a revision that would fill the database."""
    async with opened(etcd.url) as store:
        await put(store, namespace, b"a")
        for stale in (False, True):
            before = etcd.status(0)
            for _ in range(10):
                await store.read(namespace, stale=stale, timeout_s=LONG_S)
            after = etcd.status(0)

            is_plain = stale or grade_etcd_version(etcd.version)[0] == "ok"
            assert (int(after["raftIndex"]) - int(before["raftIndex"]) < 10) == is_plain
            assert after["header"]["revision"] == before["header"]["revision"]


async def test_a_change_arrives_by_a_watch(etcd: EtcdCluster, namespace: str) -> None:
    """It arrives although the replies to all further reads are lost."""
    proxy = etcd.proxies[0]
    async with opened(etcd.url) as store:

        async def is_pushed() -> object:  # a stall can outlast one watch, hence the repetition
            version = (await store.read(namespace, timeout_s=LONG_S)).version
            requests = proxy.requests = list[bytes]()
            waiting = asyncio.create_task(store.wait_for_change(namespace, version, timeout_s=5))
            await wait_until_async(lambda: waiting.done() or b"/v3/watch" in b"".join(requests))
            proxy.lose_replies(b"/v3/kv/range", times=10**6)
            _, register = await put(store, namespace, b"a", version)
            changed = await waiting
            proxy.lose_replies(times=0)
            return changed == register

        await wait_until_async(is_pushed)


async def test_the_timeout_follows_a_slow_link(
    etcd: EtcdCluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a fixed short one, no request would ever succeed here."""
    async with opened(etcd.url) as store:
        await put(store, namespace, b"a")
        monkeypatch.setattr(etcd.proxies[0], "reply_delay_s", 1.1 * REQUEST_TIMEOUT_MIN_S)

        assert (await put(store, namespace, b"b", 1)).written


@pytest.mark.quick
def test_an_outage_does_not_lengthen_the_timeout_for_the_next() -> None:
    """A waiting candidate commits nothing in between, and would take over later each time."""
    timeout, now = RequestTimeout(), 0.0
    while (seconds := timeout.seconds(now=now)) < 2:
        now += seconds
        timeout.record_expiry(seconds, now=now)

    timeout.end_backoff(now=now)

    assert timeout.seconds(now=now) == seconds
    assert timeout.seconds(now=now + 1) == REQUEST_TIMEOUT_MIN_S


@pytest.mark.quick
async def test_a_silent_member_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the others elect a leader, a client would spend ever longer timeouts on the old one."""
    monkeypatch.setattr("coordq.coordination.consensus.etcd.endpoints.SKIP_SILENT_S", LONG_S)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = f"127.0.0.1:{listener.getsockname()[1]}"
        endpoints = EtcdEndpoints(parse_store_url(f"etcd://a:1,{silent},c:1"))
        with pytest.raises(EtcdRequestFailed):
            await endpoints.list_members(silent)
        await endpoints.http.close()

    endpoints.fail_over("a:1")

    assert endpoints.current == "c:1"


async def test_foreign_data_harms_only_its_key(etcd: EtcdCluster, namespace: str) -> None:
    """It is neither read nor overwritten, and more than a page of such keys can be listed."""
    keys = [f"{namespace}/{number:04}" for number in range(PAGE_KEYS + 100)]
    puts = [{"request_put": {"key": b64(f"coordq/{key}"), "value": b64("?")}} for key in keys]
    for first in range(0, len(puts), 100):
        etcd.call(0, "kv/txn", {"success": puts[first : first + 100]})
    async with opened(etcd.url) as store:
        for call in (put(store, keys[0], b"a"), store.read(keys[0], timeout_s=LONG_S)):
            with pytest.raises(errors.UnrecognizedData, match=keys[0]):
                await call

        assert await store.list_keys(namespace, timeout_s=LONG_S) == keys


async def test_a_proxy_of_the_environment_is_not_used(
    etcd: EtcdCluster, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would see passwords, and be a single point of failure."""
    for name in ("http_proxy", "all_proxy", "no_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    async with opened(etcd.url) as store:
        assert (await put(store, namespace, b"a")).written


@pytest.mark.quick
async def test_a_write_that_reached_nobody_had_no_effect() -> None:
    """That is NoMajority, not OutcomeUnknown."""
    async with opened("etcd://ann:secret@127.0.0.1:1") as store:
        with pytest.raises(errors.NoMajority, match=r"ann:\*\*\*@127.0.0.1:1"):
            await store.compare_and_set("a", new_write(b"a"), timeout_s=0.1)


async def test_another_cluster_is_never_used(etcd: EtcdCluster, namespace: str) -> None:
    """A client that knows its cluster does not fail over to it, and a new one refuses the URL."""
    with one_member() as other:
        url = f"{etcd.url},{other.addresses[0]}"
        async with opened(url) as store:
            other.pause(0)
            await put(store, namespace, b"a")
            other.resume(0)
            etcd.cut(0)
            with pytest.raises(errors.NoMajority):
                await store.read(namespace, timeout_s=2 * SHORT_S)
            etcd.heal(0)

            async def is_shown() -> bool:
                return (await store.status(timeout_s=LONG_S)).voters[-1].state == "wrong-identity"

            await wait_until_async(is_shown)

        async def connect() -> None:
            async with opened(url) as new:
                await new.read(namespace, timeout_s=LONG_S)

        with pytest.raises(errors.UnsafeServer, match="different etcd clusters"):
            await wait_until_async(connect)


@pytest.mark.quick
async def test_a_version_that_loses_writes_is_refused() -> None:
    """The status still shows it, for `coordq doctor`. A stand-in tells the version."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(4096)
        writer.write(b'HTTP/1.0 200 OK\r\n\r\n{"etcdserver": "3.5.2"}')
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1")
    async with server, opened(f"etcd://127.0.0.1:{server.sockets[0].getsockname()[1]}") as store:
        with pytest.raises(errors.UnsafeServer, match=r"3\.5\.2 can lose committed writes"):
            await put(store, "a", b"a")
        assert (await store.status(timeout_s=LONG_S)).voters[0].version == "3.5.2"
        await close_server(server)


async def test_the_limits_of_etcd_are_explained() -> None:
    """The errors name its options. A full etcd still shows its status and serves stale reads."""
    with one_member("--quota-backend-bytes=500000", "--max-request-bytes=200000") as small:
        async with opened(small.url) as store:

            async def fill() -> None:
                for version in range(10_000):
                    await put(store, "a", b"x" * 100_000, version)

            async def write_too_much() -> None:
                with suppress(errors.OutcomeUnknown):  # if a request has timed out before
                    await put(store, "a", b"x" * 250_000)

            with pytest.raises(errors.PayloadTooLarge, match="--max-request-bytes"):
                await wait_until_async(write_too_much)
            with pytest.raises(errors.StoreFull, match="--auto-compaction-retention"):
                await fill()

            assert (await store.read("a", stale=True, timeout_s=LONG_S)).version
            assert "space" in (await store.status(timeout_s=LONG_S)).voters[0].problem.lower()


def enable_login(etcd: EtcdCluster) -> None:
    keys = {"permType": "READWRITE", "key": b64("coordq/"), "range_end": b64("coordq0")}
    for name in ("root", "ann", "reader", "guest"):
        etcd.call(0, "auth/user/add", {"name": name, "password": "secret"})
        etcd.call(0, "auth/role/add", {"name": name})
        etcd.call(0, "auth/user/grant", {"user": name, "role": name})
    etcd.call(0, "auth/role/grant", {"name": "ann", "perm": keys})
    etcd.call(0, "auth/role/grant", {"name": "reader", "perm": keys | {"permType": "READ"}})
    assert "header" in etcd.call(0, "auth/enable", {})


async def test_a_user_needs_only_the_prefix_of_coordq() -> None:
    """The client logs in again when its token is void, and other logins get a clear error."""
    with one_member("--bcrypt-cost=4") as etcd:
        enable_login(etcd)
        async with opened(f"etcd://ann:secret@{etcd.addresses[0]}") as store:
            waiting = asyncio.create_task(store.wait_for_change("a", 0, timeout_s=LONG_S))
            await wait_for_voters(store, etcd.addresses)
            assert (await put(store, "a", b"a")).register == await waiting
            root = etcd.call(0, "auth/authenticate", {"name": "root", "password": "secret"})
            same = {"name": "ann", "password": "secret"}
            assert "header" in etcd.call(0, "auth/user/changepw", same, token=root["token"])
            assert await store.list_keys("", timeout_s=LONG_S) == ["a"]

        refusals = {
            "": "needs a login",
            "ann:secret2@": "Check the user",
            "guest:secret@": "prefix",
        }
        for login, message in refusals.items():
            async with opened(f"etcd://{login}{etcd.addresses[0]}") as store:
                with pytest.raises(errors.StoreAccessDenied, match=message) as caught:
                    await store.read("a", timeout_s=LONG_S)
                assert "secret" not in caught.value.message


async def test_the_right_to_read_is_enough_where_plain_reads_are_safe() -> None:
    """An older version gets an error that names the ways out, and stale reads work on all."""
    with one_member("--bcrypt-cost=4") as etcd:
        enable_login(etcd)
        writer, reader = (
            coordq.connect_consensus_async(f"etcd://{name}:secret@{etcd.addresses[0]}", timeout=60)
            for name in ("ann", "reader")
        )
        async with writer, reader:
            await writer.set("model", 1)
            changes = reader.watch("model", stale=True, timeout=LONG_S)
            assert (await anext(changes)).value == 1
            latest = await writer.set("model", 2)
            assert await anext(changes) == latest

            if grade_etcd_version(etcd.version)[0] == "ok":
                assert await reader.list() == [await reader.get("model")] == [latest]
            else:
                with pytest.raises(errors.StoreAccessDenied, match=r"stale=True.*upgrade"):
                    await reader.get("model")
            with pytest.raises(errors.StoreAccessDenied):
                await reader.set("model", 3)


def new_certificate(tmp_path: Path) -> tuple[Path, Path]:
    """A certificate for 127.0.0.1 that is its own authority, and its key."""
    if shutil.which("openssl") is None:
        pytest.skip("no openssl on PATH")
    command = (
        "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /O=test "
        "-addext subjectAltName=IP:127.0.0.1 -out cert.pem -keyout key.pem"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    return tmp_path / "cert.pem", tmp_path / "key.pem"


async def test_renewed_certificates_are_picked_up(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """That holds for the authority and the client's own. Half-written files change nothing."""
    pem, key = new_certificate(tmp_path)
    files = f"?ssl_ca_certs={pem}&ssl_certfile={pem}&ssl_keyfile={key}"
    words = (f"--cert-file={pem}", f"--key-file={key}", f"--trusted-ca-file={pem}")
    tls = parse_store_url(f"etcd+tls://a{files}").ssl_context()
    with one_member(*words, "--client-cert-auth", tls=tls) as etcd:
        async with opened(etcd.url + files) as store:
            await put(store, "a", b"a")
            key.write_bytes(key.read_bytes()[:50])
            assert (await put(store, "a", b"b", 1)).written
            assert "previous certificates" in caplog.text

            new_certificate(tmp_path)
            etcd.restart(0)

            assert (await store.read("a", timeout_s=LONG_S)).value == b"b"


async def test_both_sides_of_tls_are_verified(tmp_path: Path) -> None:
    """An unknown authority, another host name and a missing client certificate all fail."""
    pem, key = new_certificate(tmp_path)
    authority, client = f"ssl_ca_certs={pem}", f"ssl_certfile={pem}&ssl_keyfile={key}"
    words = (f"--cert-file={pem}", f"--key-file={key}", f"--trusted-ca-file={pem}")
    tls = parse_store_url(f"etcd+tls://a?{authority}&{client}").ssl_context()
    with one_member(*words, "--client-cert-auth", tls=tls) as etcd:
        good = f"{etcd.url}?{authority}&{client}"
        async with opened(good) as store:
            assert (await put(store, "a", b"a")).written
            etcd.pause(0)
            with pytest.raises(errors.NoMajority):
                await store.read("a", timeout_s=2 * SHORT_S)
            etcd.resume(0)
            gc.collect()  # a socket that a handshake has left open would warn now

        other_name = good.replace("127.0.0.1", "localhost")
        for url in (f"{etcd.url}?{client}", other_name, f"{etcd.url}?{authority}"):
            async with opened(url) as store:
                with pytest.raises(errors.StoreAccessDenied, match="ssl_ca_certs, ssl_certfile"):
                    await store.read("a", timeout_s=LONG_S)


async def test_a_request_that_is_cancelled_twice_leaves_no_socket_open() -> None:
    """After a failover a client has connections to several members, and two timeouts can expire."""
    with one_member() as etcd:
        http, address = EtcdHTTP(parse_store_url(etcd.url)), etcd.addresses[0]
        for one in (address, address.replace("127.0.0.1", "localhost")):
            await http.request(one, "/version", None)
        request = asyncio.create_task(http.request(address, "/version", None))
        await asyncio.sleep(0)
        while request.cancel():  # noqa: ASYNC110 - it is cancelled at each of its steps
            await asyncio.sleep(0)
        await http.close()
        del request, http
        await asyncio.sleep(0)

        gc.collect()  # an open socket would warn now


@pytest.mark.parametrize(
    ("old", "new", "code", "message"),
    [
        ("a b", "c", "invalid-url", "not the address of a voter"),
        ("a", "http://c", "invalid-url", "not the address of a voter"),
        ("a", "c=c:2380", "invalid-url", "=https://HOST:2380"),
        ("a", "a:2379", "invalid-option", "cannot replace itself"),
        ("a", "c", "not-found", "a:2379 is not a voter"),
    ],
)
async def test_a_bad_replacement_changes_nothing(
    etcd: EtcdCluster, old: str, new: str, code: str, message: str
) -> None:
    """A typing error must not leave a learner behind."""
    async with opened(etcd.url) as store:
        with pytest.raises(errors.CoordqError, match=message) as caught:
            await store.change_voters(add=new, remove=[old], timeout_s=LONG_S)

    assert caught.value.code == code
    assert len(etcd.call(0, "cluster/member/list", {})["members"]) == 1


async def start_command(store: ConsensusStoreProtocol, new: str) -> Any:
    with pytest.raises(errors.CoordqError) as caught:
        await store.change_voters(add=new, timeout_s=SHORT_S)
    return caught.value.facts.get("start_command")


async def test_a_new_member_votes_only_after_it_has_caught_up(tmp_path: Path) -> None:
    """The command in the error starts it. Clients with the old URL then find it by themselves."""
    with one_member(proxied=True) as etcd, ExitStack() as stack:
        peer, address = (f"127.0.0.1:{port}" for port in reserve_ports(2, stack))
        new = f"{address}=http://{peer}"
        async with opened(etcd.url) as store:
            command = await wait_until_async(lambda: start_command(store, new))
            assert (await put(store, "a", b"a")).written
            status = await wait_for_voters(store, etcd.addresses)
            assert (status.quorum, status.voters[1].state) == (1, "catching-up")

            words = [str(find_etcd()), *shlex.split(command)[1:], f"--data-dir={tmp_path}/data"]
            stack.callback(process_tree.end, process_tree.spawn(words, output=tmp_path / "log"))
            await store.change_voters(add=new, timeout_s=LONG_S)

            assert (await wait_for_voters(store, [*etcd.addresses, address])).quorum == 2
            etcd.proxies[0].cut()
            assert (await store.read("a", timeout_s=LONG_S)).value == b"a"


def return_raises_term(etcd: EtcdCluster) -> bool:
    """Cuts a follower off until it has campaigned, heals it, and waits until it follows again."""
    leader = etcd.leader()
    follower = (leader + 1) % 3

    def term_after_write() -> str:
        wait_until(
            lambda: "header" in etcd.call(follower, "kv/put", {"key": "eA=="}, timeout_s=0.5)
        )
        # Only this member is known to have applied the write. Another may still have the old term.
        return str(wait_until(lambda: etcd.status(follower))["raftTerm"])

    before = term_after_write()
    etcd.cut(follower)
    wait_until(lambda: (status := etcd.status(follower)) and "leader" not in status)
    etcd.heal(follower)
    return term_after_write() != before


def test_a_member_that_returns_from_a_cut_unseats_no_leader() -> None:
    """The term stays. A stall of the machine can cause an election too, hence the repetition."""
    with start_cluster(proxied=True) as etcd:
        assert not all(return_raises_term(etcd) for _ in range(5))


@pytest.mark.long
def test_without_pre_vote_it_does() -> None:
    """So the test above can fail, and the guide has a reason to ask for --pre-vote."""
    with start_cluster(proxied=True, words=["--pre-vote=false"]) as etcd:
        assert return_raises_term(etcd)


@pytest.mark.long
async def test_only_root_replaces_a_member_and_may_ask_a_follower() -> None:
    """Some versions of etcd drop the login when a follower passes a promotion on."""
    with start_cluster(words=["--bcrypt-cost=4"]) as etcd:
        follower = etcd.addresses[(etcd.leader() + 1) % 3]
        enable_login(etcd)
        new = etcd.start_spare()
        async with opened(f"etcd://ann:secret@{follower}") as store:
            with pytest.raises(errors.StoreAccessDenied, match="role root"):
                await store.change_voters(add=new, remove=[follower], timeout_s=LONG_S)
        async with opened(f"etcd://root:secret@{follower}") as store:
            await store.change_voters(add=new, remove=[follower], timeout_s=LONG_S)

            await wait_for_voters(store, [one for one in etcd.addresses if one != follower])


@pytest.mark.long
@pytest.mark.parametrize("clients", [True, False])
async def test_a_watch_leaves_a_member_that_is_cut_off(*, clients: bool) -> None:
    """It does so before its time is over, whether or not the member still answers."""
    with start_cluster(proxied=True) as etcd:
        async with opened(etcd.url) as store, opened(etcd.url) as writer:
            for proxy in etcd.proxies:
                proxy.requests = []
            waiting = asyncio.create_task(store.wait_for_change("k", 0, timeout_s=LONG_S))
            serving = await wait_until_async(
                lambda: [
                    n for n in range(3) if b"/v3/watch" in b"".join(etcd.proxies[n].requests or [])
                ]
            )
            etcd.cut(serving[0], clients=clients)

            assert (await put(writer, "k", b"")).register == await waiting

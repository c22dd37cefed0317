"""Passwords that rotate, SSL contexts, and Sentinels that want a login or TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from coordq import connect, connect_async, errors
from coordq.engine.async_engine import open_async_engine
from coordq.engine.redis_url import CheckedProvider
from coordq.engine.sync_engine import open_engine
from tests.clusters import Cluster
from tests.fixtures.processes import NewWorker
from tests.pages import DOCS
from tests.replicas import Sentinel
from tests.servers import HOST, Server, binary_on_path, free_port
from tests.tls import make_certificate, tls_proxy
from tests.waiting import wait_until
from tests.work.worker.worker_process import started


class Provider(redis.CredentialProvider):
    """Gives each of `answers` once, and then always the last one. It raises exceptions."""

    def __init__(self, *answers: str | Exception) -> None:
        self.answers = list(answers)

    def get_credentials(self) -> tuple[str, str]:
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return "app", answer


def rotate(server: Server, password: str) -> None:
    """From now on the user `app` has only this password, and none of its connections is open."""
    server.ask("ACL", "SETUSER", "app", "reset", "on", f">{password}", "~*", "&*", "+@all")
    server.ask("CLIENT", "KILL", "USER", "app")


def users(server: Server) -> set[bytes]:
    """The users of coordq's connections."""
    rows = [row for row in server.ask("CLIENT", "LIST").splitlines() if b" name=coordq" in row]
    return {row.partition(b" user=")[2].split()[0] for row in rows}


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    """A server on which `app` has the password `one`."""
    server = new_server()
    rotate(server, "one")
    return server


@pytest.fixture
def certificate(tmp_path: Path) -> tuple[Path, Path]:
    """A certificate and its key."""
    return make_certificate(tmp_path)


@pytest.fixture
def tls_url(server: Server, certificate: tuple[Path, Path]) -> Iterator[str]:
    """The address of `server` with TLS."""
    with tls_proxy(server.port, certificate) as port:
        yield f"rediss://{HOST}:{port}"


def test_a_client_goes_on_with_the_next_password(server: Server) -> None:
    """Its provider first gives the old one once more, and then fails once."""
    provider = Provider("one", "one", OSError("no token"), "two")
    with connect(server.url, credential_provider=provider, redis_timeout=60) as client:
        rotate(server, "two")
        client.tasks.enqueue("mail")

        assert (users(server), provider.answers) == ({b"app"}, ["two"])


async def test_an_async_client_goes_on_with_the_next_password(server: Server) -> None:
    """It asks the provider for each new connection, as the sync client does."""
    provider = Provider("one", "one", OSError("no token"), "two")
    async with connect_async(server.url, credential_provider=provider, redis_timeout=60) as client:
        rotate(server, "two")
        await client.tasks.enqueue("mail")

        assert (users(server), provider.answers) == ({b"app"}, ["two"])


@pytest.mark.parametrize(
    ("answer", "reason"),
    [("wrong", "invalid username-password"), (OSError("no token"), "no token")],
)
def test_a_provider_that_stays_wrong_is_reported(server: Server, answer: Any, reason: str) -> None:
    """It is a refused login, not an outage."""
    with pytest.raises(errors.RedisAccessDenied, match=reason):
        connect(server.url, credential_provider=Provider(answer), redis_timeout=0.05)


@pytest.mark.parametrize(
    ("url", "objects", "reason"),
    [
        (
            "redis://:secret@h",
            {"credential_provider": Provider("a")},
            "leave out user and password",
        ),
        ("redis://h", {"credential_provider": Provider}, "must be a redis.CredentialProvider"),
        ("redis://h?credential_provider=os:environ", {}, "CredentialProvider, not _Environ"),
        ("fake://", {"credential_provider": Provider("a")}, "is for a Redis server"),
        ("redis://h?credential_provider=nowhere:name", {}, "No module named 'nowhere'"),
        ("redis+cluster://h?ssl_context=os:getpid", {}, "must be an ssl.SSLContext, not int"),
        ("redis://h?ssl_context=ssl:create_default_context", {}, "must begin with rediss"),
        ("rediss://h?ssl_context=ssl:create_default_context&ssl_cert_reqs=none", {}, "replaces"),
        ("redis+sentinel://h/name?sentinel_ssl=true", {}, "can only be false"),
    ],
)
def test_what_cannot_work_is_refused_at_once(url: str, objects: Any, reason: str) -> None:
    """Nothing is ignored silently."""
    with pytest.raises(errors.InvalidInput, match=reason):
        connect(url, **objects)


def test_an_ssl_context_decides_whom_to_trust(tls_url: str, certificate: tuple[Path, Path]) -> None:
    """An unknown authority is an error at once, even for a client that would wait for ever."""

    async def enqueue(context: ssl.SSLContext) -> None:
        async with connect_async(tls_url, ssl_context=context, redis_timeout=None) as client:
            await client.tasks.enqueue("mail")

    trusting = ssl.create_default_context(cafile=certificate[0])
    asyncio.run(enqueue(trusting))
    with connect(tls_url, ssl_context=trusting) as client:
        assert len(client.tasks.list()) == 1

    with pytest.raises(errors.RedisAccessDenied, match="certificate verify failed"):
        connect(tls_url, redis_timeout=None)
    with pytest.raises(errors.RedisAccessDenied, match="certificate verify failed"):
        asyncio.run(enqueue(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


@pytest.mark.integration
async def test_the_certificate_must_name_the_host(
    tls_url: str, certificate: tuple[Path, Path]
) -> None:
    """By itself, redis-py 5 accepts any certificate of a trusted authority."""
    url = f"{tls_url.replace(HOST, 'localhost')}?ssl_ca_certs={certificate[0]}"

    with pytest.raises(errors.RedisAccessDenied, match="Hostname mismatch"):
        connect(url)
    with pytest.raises(errors.RedisAccessDenied, match="Hostname mismatch"):
        await connect_async(url)
    connect(f"{url}&ssl_check_hostname=false").close()


@pytest.mark.integration
def test_a_url_with_the_wrong_tls_says_the_right_one(server: Server, tls_url: str) -> None:
    """In both directions, and without the password."""
    for url, right in (
        (tls_url.replace("rediss://", "redis://app:one@"), "expects TLS. Use rediss://app:***@"),
        (f"rediss://{server.address}?socket_timeout=0.2", "does not use TLS. Use redis://127"),
    ):
        with pytest.raises(errors.InvalidInput) as caught:
            connect(url, redis_timeout=60)
        assert right in str(caught.value)


def test_a_worker_and_its_children_follow_the_passwords(
    server: Server,
    tls_url: str,
    new_worker: NewWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The URL names the guide's provider and context. No running task is started again."""
    for file in ("redis_login.py", "redis_tls.py"):
        (tmp_path / file).write_text((DOCS / "examples/production" / file).read_text())
    (tmp_path / "password").write_text("one")
    monkeypatch.setenv("REDIS_PASSWORD_FILE", str(tmp_path / "password"))
    monkeypatch.setenv("REDIS_CA", (tmp_path / "cert.pem").read_text())
    monkeypatch.chdir(tmp_path)
    worker = new_worker(
        f"{tls_url}?credential_provider=redis_login:FromFile&ssl_context=redis_tls:context",
        lease_s=60,
    )
    assert users(server) == {b"app"}
    with connect(server.url, namespace=worker.settings.namespace) as client:
        running = client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")})
        wait_until(lambda: started(tmp_path / "gate"), what="the start")
        for password in ("two", "three"):
            rotate(server, password)
            wait_until(lambda: server.ask("ACL", "LOG", 1), what="a login with the old password")
            (tmp_path / "password").write_text(password)
            delegated = client.tasks.run("delegating", {"text": password}, wait_timeout=60)
            assert client.tasks.result(delegated, timeout=60) == password
            server.ask("ACL", "LOG", "RESET")
        (tmp_path / "gate").touch()

        assert running.result(timeout=60) == 1
    assert (len(started(tmp_path / "gate")), len(worker.children())) == (1, 1)


@pytest.mark.integration
def test_a_cluster_is_asked_with_the_credentials(server_binary: Path) -> None:
    """A wrong password is a refused login also when the hash slots are looked up."""
    with Cluster(server_binary, primaries=1) as cluster:
        (node,) = cluster.nodes
        rotate(node, "one")
        with connect(cluster.url, credential_provider=Provider("one")):
            assert users(node) == {b"app"}
        with pytest.raises(errors.RedisAccessDenied):
            connect(f"redis+cluster://app:wrong@{node.address}", redis_timeout=None)


@pytest.mark.integration
def test_sentinels_get_a_login_if_they_want_one(server: Server) -> None:
    """That of the master, unless the URL has one for them. RQ's own connection does the same."""
    from coordq.integrations.rq.connection import open_rq_redis

    def check(url: str, **objects: Any) -> None:
        with open_engine(url, **objects) as engine, open_rq_redis(engine) as for_rq:
            assert engine.execute(0, "ACL", "WHOAMI") == b"app"
            assert for_rq.acl_whoami() == "app"

    with Sentinel(server, down_after_ms=600_000) as sentinel:
        url = f"redis+sentinel://app:one@{sentinel.address}/mymaster"
        check(url)
        sentinel.ask("ACL", "SETUSER", "app", "on", ">one", "&*", "+@all")
        sentinel.ask("ACL", "SETUSER", "default", "resetpass", ">other")
        check(url)
        check(url.replace("app:one@", ""), credential_provider=Provider("one"))
        check(f"{url}?sentinel_password=other")
        with pytest.raises(errors.RedisAccessDenied, match=f"Sentinel {sentinel.address}: "):
            open_engine(f"{url}?sentinel_password=wrong", redis_timeout_s=None)


def test_a_sentinel_is_recognized_though_it_refuses_the_handshake(server: Server) -> None:
    """It has no databases, and often no password where its master has one."""
    with Sentinel(server, down_after_ms=600_000) as sentinel:
        for url in (f"redis://{sentinel.address}/1", f"redis://:secret@{sentinel.address}"):
            with pytest.raises(errors.InvalidInput, match=r"Use redis\+sentinel://"):
                connect(url)
            with pytest.raises(errors.InvalidInput, match=r"Use redis\+sentinel://"):
                asyncio.run(open_async_engine(url))


def test_a_sentinel_gets_the_login_if_strangers_may_not_ask(server: Server) -> None:
    """Its default user needs no password, but has no rights."""
    with Sentinel(server, down_after_ms=600_000) as sentinel:
        sentinel.ask("ACL", "SETUSER", "app", "on", ">one", "&*", "+@all")
        sentinel.ask("ACL", "SETUSER", "default", "-sentinel")

        open_engine(f"redis+sentinel://app:one@{sentinel.address}/mymaster").close()


@pytest.mark.long
def test_sentinels_get_the_tls_of_their_master(certificate: tuple[Path, Path]) -> None:
    """With servers that speak TLS themselves, and want a client certificate."""
    from coordq.integrations.rq.connection import open_rq_redis

    if (binary := binary_on_path()) is None:
        pytest.skip("no redis-server on PATH")
    pem, key = map(str, certificate)
    tls = {"tls_cert_file": pem, "tls_key_file": key, "tls_ca_cert_file": pem}
    master_port, sentinel_port = free_port(), free_port()
    context = ssl.create_default_context(cafile=pem)
    with Server(binary, tls_port=str(master_port), **tls) as master:
        more = tls | {"tls_port": str(sentinel_port), "tls_replication": "yes"}
        with Sentinel(master, down_after_ms=600_000, **more) as sentinel:
            sentinel.ask("SENTINEL", "MONITOR", "secure", HOST, master_port, 1)
            url = f"rediss+sentinel://{HOST}:{sentinel_port}/secure"
            with pytest.raises(errors.RedisAccessDenied, match="certificate required"):
                open_engine(url, ssl_context=context)
            context.load_cert_chain(pem, key)
            files = f"ssl_ca_certs={pem}&ssl_certfile={pem}&ssl_keyfile={key}"
            for engine in (
                open_engine(url, ssl_context=context),
                open_engine(f"{url}?{files}"),
                open_engine(
                    f"rediss+sentinel://{sentinel.address}/secure?sentinel_ssl=false&{files}"
                ),
            ):
                with engine, open_rq_redis(engine) as for_rq:
                    assert for_rq.ping()


@pytest.mark.parametrize("login", ["pw", ("a", "b", "c"), ("app", "")], ids=str)
def test_a_provider_must_return_a_user_and_a_password(login: object) -> None:
    """Redis would be sent the letters of a text, or the user as the password."""
    provider: Any = SimpleNamespace(get_credentials=lambda: login)

    with pytest.raises(redis.AuthenticationError, match=r"returned no \(user, password\)"):
        CheckedProvider(provider).get_credentials()


def test_a_provider_may_leave_the_user_empty() -> None:
    """That is the default user."""
    provider: Any = SimpleNamespace(get_credentials=lambda: ("", "pw"))

    assert CheckedProvider(provider).get_credentials() == ("pw",)

"""Servers that lack commands, and URLs of the wrong kind. See also tests/conformance."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from urllib.parse import quote

import pytest
import redis

from coordq import connect, connect_async, errors
from coordq.engine import schema
from coordq.engine.redis_errors import translate
from coordq.engine.redis_url import parse, wrong_url
from coordq.interfaces.checks.server_checks import check_info
from tests.clusters import Cluster
from tests.engine.stub_server import StubServer, bulk
from tests.fixtures.commands import Shell
from tests.replicas import SentinelGroup
from tests.servers import HOST, ManagedServer, Server
from tests.tls import make_certificate, tls_proxy
from tests.waiting import wait_until


@pytest.fixture(params=["removed", "forbidden"])
def restricted_url(
    request: pytest.FixtureRequest, server_binary: Path, new_server: Callable[..., Server]
) -> Iterator[str]:
    """A server without the commands, or a user without the right to them."""
    if request.param == "removed":
        with ManagedServer(server_binary) as server:
            yield server.url
    else:
        user = "app on >one ~* &* +@all -@dangerous -client -script"
        yield new_server(user=user).url.replace("://", "://app:one@")


@pytest.mark.integration
@pytest.mark.parametrize("query", ["", "?socket_connect_timeout=30", "?client_name=mine"])
async def test_each_kind_of_connection_works(restricted_url: str, query: str) -> None:
    """A connection does without a name."""
    with connect(restricted_url + query) as client:
        task_id = client.tasks.enqueue("mail").id
    async with connect_async(restricted_url + query) as async_client:
        assert (await async_client.tasks.get(task_id)).name == "mail"


@pytest.mark.integration
def test_doctor_says_what_it_could_not_check(restricted_url: str, namespace: str) -> None:
    """It neither fails nor claims that eviction is off."""
    result = Shell(restricted_url, namespace)("doctor", "--json")

    assert result.exit_code == 0, result.output
    checks = {one["check"]: one for one in json.loads(result.stdout)["checks"]}
    assert "does not report maxmemory_policy" in checks["eviction"]["message"]


def test_doctor_fails_if_it_may_not_load_the_scripts(restricted_url: str, namespace: str) -> None:
    """The users that depend on them would stay locked out."""
    result = Shell(restricted_url, namespace)("doctor", "--load-scripts")

    assert result.exit_code == 1
    assert "not loaded" in result.output


def test_a_server_is_judged_by_the_parts_of_info_that_it_reports() -> None:
    """A service that hides its limit of memory has one nevertheless."""
    address = parse("redis://host")
    schema.check(b"# Server\r\nrole:master\r\n", address)

    with pytest.raises(errors.UnsafeServer, match="settings of your Redis service"):
        schema.check(b"maxmemory_policy:volatile-lru\r\n", address)


def test_doctor_does_not_take_a_hidden_field_for_zero() -> None:
    """It would say that memory has no limit, and that there is no replica."""
    info = {"used_memory": "1", "role": "master", "redis_version": "7.2", "server_mode": "cluster"}
    said = {one.check: one.message for one in check_info(info)}

    assert "does not report maxmemory." in said["memory"]
    assert "does not report connected_slaves." in said["replicas"]
    assert said["version"] == "Redis 7.2, cluster"


def test_doctor_checks_each_node_once(cluster: Cluster, namespace: str) -> None:
    """However many shards it holds."""
    result = Shell(f"{cluster.url}?shards=16", namespace)("doctor", "--json")

    names = [one["check"] for one in json.loads(result.stdout)["checks"]]
    assert names.count("eviction") == len(cluster.nodes)


def test_a_url_of_the_wrong_kind_says_the_right_one(
    redis_server: Server, cluster: Cluster, sentinel_group: SentinelGroup
) -> None:
    """Each kind of URL is tried with the other two kinds of server; nobody waits for a timeout."""
    assert sentinel_group.sentinel is not None
    forms = {
        "redis://{}": redis_server.address,
        "redis+cluster://{}": cluster.nodes[0].address,
        "redis+sentinel://{}/mymaster": sentinel_group.sentinel.address,
    }
    for right, host in forms.items():
        for wrong in forms.keys() - {right}:
            with pytest.raises(errors.InvalidInput) as caught:
                connect(wrong.format(host), redis_timeout=None)
            assert str(caught.value).endswith(f"Use {right.format(host)}")


def test_the_right_url_leads_to_the_same_tasks(redis_server: Server) -> None:
    """It keeps database, namespace and shards, and loses what only a Sentinel takes."""
    query = "sentinel_password=secret&socket_timeout=9&ns=shop&shards=4"
    with pytest.raises(errors.InvalidInput) as caught:
        connect(f"redis+sentinel://{redis_server.address}/mymaster/3?sentinel_ssl=false&ns=shop")
    assert str(caught.value).endswith(f"Use redis://{redis_server.address}/3?ns=shop")

    address = parse(f"rediss+sentinel://host/mymaster?{query}&ssl_cert_reqs=none")
    error = wrong_url(address, "does not use TLS", "redis+sentinel://host/mymaster")
    assert str(error).endswith("mymaster?" + query.replace("secret", "***"))


async def test_a_database_that_the_server_lacks_is_a_wrong_url(
    redis_server: Server, cluster: Cluster
) -> None:
    """No script has run, so it is no error of a script."""
    servers = {redis_server.address: "refuses database 99", cluster.nodes[0].address: "a Cluster"}
    for address, reason in servers.items():
        url = f"redis://{address}/99"
        with pytest.raises(errors.InvalidInput, match=reason):
            connect(url)
        with pytest.raises(errors.InvalidInput, match=reason):
            await connect_async(url)


def test_the_address_of_a_replica_is_explained(new_server: Callable[..., Server]) -> None:
    """Services show a reader endpoint next to that of the primary."""
    replica = new_server(replicaof="127.0.0.1 1")
    with pytest.raises(errors.ReadOnly, match="use the address of the primary"):
        connect(replica.url, redis_timeout=0)


@pytest.mark.parametrize(
    ("url", "mode", "right"),
    [
        ("redis://h", "cluster", "redis+cluster://h"),
        ("redis+cluster://h", "sentinel", "redis+sentinel://h/NAME"),
        ("redis+cluster://h,i", "standalone", "redis://h"),
    ],
)
def test_the_mode_of_a_server_decides_which_url_is_suggested(
    url: str, mode: str, right: str
) -> None:
    """And the suggested one is accepted."""
    with pytest.raises(errors.InvalidInput) as caught:
        schema.check_mode({"redis_mode": mode}, parse(url))

    assert str(caught.value).endswith(f"Use {right}")
    schema.check_mode({"redis_mode": mode}, parse(right))


def test_a_single_server_with_few_databases_says_so(redis_server: Server) -> None:
    """Its refusal is no error of a script."""
    with pytest.raises(errors.InvalidInput, match="refuses database 99"):
        connect(f"redis://{redis_server.address}/99")


def test_a_cluster_is_recognized_though_it_refuses_the_database() -> None:
    """Leaving the number out would only lead to the next error."""
    refusal = b"-ERR SELECT is not allowed in cluster mode\r\n"
    with (
        StubServer(select=refusal, info=bulk(b"redis_mode:cluster\r\n")) as node,
        pytest.raises(errors.InvalidInput, match="is a node of a Cluster"),
    ):
        connect(node.url.removesuffix("0") + "3")


def test_the_error_of_a_full_upstash_is_redis_full() -> None:
    for text in ("DB capacity quota exceeded", "Error running script: DB capacity quota exceeded"):
        assert isinstance(translate(redis.ResponseError(text), "tasks/enqueue"), errors.RedisFull)


@contextmanager
def cluster_behind_tls(
    node: Server, seed_certificate: tuple[Path, Path], node_certificate: tuple[Path, Path]
) -> Iterator[str]:
    """Yields the URL of a Cluster that has a host name, but gives its node's IP address."""
    with (
        tls_proxy(node.port, seed_certificate) as seed_port,
        tls_proxy(node.port, node_certificate) as node_port,
    ):
        node.restart(cluster_announce_ip=HOST, cluster_announce_port=str(node_port))
        node.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: b"cluster_state:ok" in node.ask("CLUSTER", "INFO"))
        authorities = seed_certificate[0].read_text() + node_certificate[0].read_text()
        yield f"rediss+cluster://localhost:{seed_port}?ssl_ca_data={quote(authorities)}"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("seed_name", "node_name", "is_trusted"),
    [
        ("DNS:localhost", "DNS:localhost", True),
        (f"DNS:localhost,IP:{HOST}", f"IP:{HOST}", True),
        ("DNS:localhost", "DNS:other.example", False),
    ],
    ids=["as on Azure", "a certificate for each address", "another name"],
)
async def test_the_nodes_of_a_cluster_are_verified_by_name_or_by_address(
    new_server: Callable[..., Server],
    tmp_path_factory: pytest.TempPathFactory,
    seed_name: str,
    node_name: str,
    *,
    is_trusted: bool,
) -> None:
    seed = make_certificate(tmp_path_factory.mktemp("seed"), seed_name)
    node = make_certificate(tmp_path_factory.mktemp("node"), node_name)
    refused = pytest.raises(errors.RedisAccessDenied, match="mismatch")

    with cluster_behind_tls(new_server(cluster_enabled="yes"), seed, node) as url:
        with nullcontext() if is_trusted else refused, connect(url) as client:
            client.tasks.enqueue("mail")
        with nullcontext() if is_trusted else refused:
            async with connect_async(url) as async_client:
                await async_client.tasks.enqueue("mail")

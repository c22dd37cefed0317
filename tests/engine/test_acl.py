"""The rules of `coordq acl`, and what a user is told who lacks a right."""

from __future__ import annotations

import ast
import logging
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import redis

import coordq
from coordq import Client, ConsumerGroup, connect, connect_async
from coordq.engine import acl, scripts
from coordq.engine.redis_errors import translate
from coordq.engine.redis_url import parse
from coordq.errors import RedisAccessDenied, RedisUnreachable
from coordq.work.process.redis_outages import OutageLog
from tests.clusters import Cluster
from tests.fixtures.commands import Shell, end
from tests.redis_users import add_user, denials
from tests.replicas import SentinelGroup
from tests.servers import Server

pytestmark = pytest.mark.integration

Stored = Callable[[], dict[bytes, bytes]]
IN_SCRIPTS = (*acl.script_commands(acl.READS), *acl.script_commands(acl.WRITES))


@pytest.fixture(scope="module")
def server(each_binary: Path) -> Iterator[Server]:
    with Server(each_binary) as started:
        yield started


def flags_of_commands(server: Server) -> dict[str, set[bytes]]:
    """All commands and subcommands of the server."""
    rows = server.ask("COMMAND")
    return {one[0].decode(): set(one[2]) for row in rows for one in (row, *row[9])}


def first_words(role: str, *, with_rq: bool = False) -> set[str]:
    """The commands of a role without their subcommands."""
    return {name.partition("|")[0] for name in acl.commands(role, with_rq=with_rq)}


def test_a_writer_has_each_command_that_a_script_names(server: Server) -> None:
    """Also one in a variable or in double quotes, and one that acl.py does not know yet."""
    known, lua = flags_of_commands(server), scripts.read_all()
    named = {word.lower() for word in re.findall(r"""['"]([A-Z]+)['"]""", lua)}
    called = {word.lower() for word in re.findall(r"""redis\.p?call\(['"](\w+)""", lua)}
    pairs = {"|".join(pair).lower() for pair in re.findall(r"'([A-Z]+)', '([A-Z]+)'", lua)}

    assert {"lpush", "zrevrange"} <= named
    # Only a supervisor runs a script with SCAN, which comes before the script's first write.
    assert (named & known.keys()) | called <= first_words("writer") | {"scan"}
    assert pairs & known.keys() <= set(acl.commands("writer"))


@pytest.mark.long
def test_an_admin_has_each_command_that_python_names(server: Server) -> None:
    """If this fails, add the command to _OTHERS in coordq/engine/acl.py."""
    named = {
        node.value.lower()
        for path in Path(coordq.__file__).parent.rglob("*.py")
        if "_sync" not in path.parts
        and re.search(r"execute|ommand|\.block\(", text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.isupper()
    }
    # AUTH needs no right, ACL is for `acl judge --apply`, DEBUG is a setting, READONLY an error
    sent = (named & flags_of_commands(server).keys()) - {"auth", "acl", "debug", "readonly"}
    sent -= {"bgsave", "config"}  # Only users who have these rights ask for snapshots.

    assert sent - first_words("admin") == {"blmove", "watch"}
    assert sent <= first_words("admin", with_rq=True)


def test_no_command_of_a_reader_writes_and_no_role_administers(server: Server) -> None:
    """The server itself says which commands do."""
    flags = flags_of_commands(server)

    assert not [one for one in acl.commands("reader", with_rq=True) if b"write" in flags[one]]
    assert all(b"write" in flags[one] for one in acl.WRITES.split())
    assert not [
        one
        for one in acl.commands("admin", with_rq=True)
        if b"admin" in flags[one] and one != "role"
    ]


def test_the_rules_keep_the_password_and_make_none(server: Server, namespace: str) -> None:
    """So they can be applied again after an upgrade, and a new user is not open to everybody."""
    words = Shell(server.url, namespace).json("acl", "writer", "--user", namespace)["command"]
    server.ask(*words)
    url = server.url.replace("://", f"://{namespace}:any@")
    with pytest.raises(RedisAccessDenied, match="refused the login"):
        connect(url, namespace=namespace)

    server.ask("ACL", "SETUSER", namespace, ">any", "+@all", "~*")
    server.ask(*words)

    with connect(url, namespace=namespace) as client, pytest.raises(RedisAccessDenied):
        client.engine.execute(0, "KEYS", "*")


@pytest.mark.parametrize("role", acl.ROLES)
def test_a_user_cannot_touch_another_namespace(server: Server, namespace: str, role: str) -> None:
    """Not even one whose name begins with its own, and not with a script of its own."""
    url, other = add_user(server, role, namespace), f"{namespace}-2"
    connect(server.url, namespace=other).close()

    with pytest.raises(RedisAccessDenied) as caught:
        connect(url, namespace=other)
    with redis.Redis.from_url(url) as raw, pytest.raises(redis.ResponseError, match="key"):
        raw.eval("return redis.call('HGETALL', ARGV[1])", 0, f"cq:{{{other}.0}}:meta")

    assert f"~cq:{{{other}.*}}:*" in str(caught.value)
    assert f"`coordq acl writer --namespace {other}`" in str(caught.value)
    assert "@all" not in str(caught.value)
    assert "Check the namespace" in str(caught.value)


def test_a_reader_of_an_unused_namespace_is_told_so(server: Server, namespace: str) -> None:
    """It needs no more rights, and the place in the script means nothing to it."""
    with pytest.raises(RedisAccessDenied, match="once a writer has used it") as caught:
        connect(add_user(server, "reader", namespace), namespace=namespace)

    assert "@user_script" not in str(caught.value)


def test_a_denial_after_an_outage_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """That is what a user with --no-eval meets after a restart of Redis."""
    outage = OutageLog(logging.getLogger("outage"))

    for error in (RedisUnreachable("gone"), RedisAccessDenied("no eval")):
        outage.failed(error)
        outage.failed(error)

    assert caplog.messages == ["Redis does not answer: gone", "Redis denies access: no eval"]


def test_a_reader_is_refused_each_change(
    redis_server: Server, client: Client, stored: Stored
) -> None:
    """Each command fails as denied, and none claims that it was done."""
    ready, failed = (client.tasks.enqueue("t", max_attempts=1).id for _ in range(2))
    end(client, failed, "failed")
    client.schedules.add("s", "t", every="1h")
    client.bus.add_group(ConsumerGroup("all", ("news",)))
    reader = Shell(add_user(redis_server, "reader", client.namespace), client.namespace)
    before = stored()

    for line in (
        *("enqueue t", f"cancel {ready}", f"retry {failed}", "task claim t --me a"),
        *(
            "queue pause default",
            "queue purge default --yes",
            "dead-letter purge --all --yes",
        ),
        *("queue limit set a --concurrency 1", "schedule delete s", "schedule trigger s"),
        *("signal go", "agent register a", "bus publish news a=1", "memory add a"),
        "fleet read-only on",
    ):
        result = reader(*line.split(), "--json")
        assert "redis-access-denied" in result.output, (line, result.output)
        assert f"coordq acl writer --namespace {client.namespace}" in result.output

    assert stored() == before


@pytest.mark.parametrize("rules", ["+@read +time +eval +evalsha ~*", "+@all %R~* %RW~*}:"])
def test_other_users_that_only_read_are_accepted(
    redis_server: Server, client: Client, rules: str
) -> None:
    """They cannot write half of anything."""
    redis_server.ask("ACL", "SETUSER", client.namespace, "on", ">pw", *rules.split())
    task_id = client.tasks.enqueue("t").id
    url = redis_server.url.replace("://", f"://{client.namespace}:pw@")

    with connect(url, namespace=client.namespace) as reader:
        assert reader.tasks.get(task_id).name == "t"
        with pytest.raises(RedisAccessDenied):
            reader.tasks.enqueue("t")


def test_a_user_who_lacks_any_one_command_runs_no_script(server: Server, namespace: str) -> None:
    """So nothing is half written, and no pcall takes the denial for missing data."""
    url = add_user(server, "writer", namespace)

    for name in IN_SCRIPTS:
        server.ask("ACL", "SETUSER", f"{namespace}-writer", f"-{name}")
        with pytest.raises(RedisAccessDenied) as caught:
            connect(url, namespace=namespace)
        server.ask("ACL", "SETUSER", f"{namespace}-writer", f"+{name}")

        assert f"lacks +{name} on" in str(caught.value)
        assert f"`coordq acl writer --namespace {namespace}`" in str(caught.value)
    assert server.ask("KEYS", f"*{namespace}*") == []


def test_a_user_who_lacks_another_command_is_told_or_unharmed(
    server: Server, namespace: str
) -> None:
    """These are sent outside scripts, or are optional."""
    url, user = add_user(server, "writer", namespace), f"{namespace}-writer"
    refused = {}

    for name in sorted(set(acl.commands("writer")) - set(IN_SCRIPTS)):
        server.ask("ACL", "SETUSER", user, f"-{name}")
        try:
            with connect(url, namespace=namespace) as client:
                task = client.tasks.enqueue("t")
                end(client, task.id, "succeeded", 1)
                assert task.result() == 1
        except RedisAccessDenied as error:
            refused[name] = str(error)
        server.ask("ACL", "SETUSER", user, f"+{name}")

    assert "evalsha" in refused
    assert all(f"lacks +{name} (" in message for name, message in refused.items())
    assert Shell(server.url, namespace).json("queue", "audit")["findings"] == []


async def test_a_client_checks_again_after_a_denial_and_after_a_lost_connection(
    server: Server, namespace: str
) -> None:
    """A right that is taken from a running client harms one call, or none with CLIENT KILL."""
    url, user = add_user(server, "writer", namespace), f"{namespace}-writer"
    with connect(url, namespace=namespace) as client:
        async with connect_async(url, namespace=namespace) as async_client:

            async def expect(message: str) -> None:
                with pytest.raises(RedisAccessDenied, match=message):
                    client.tasks.enqueue_many([("t", {})])
                with pytest.raises(RedisAccessDenied, match=message):
                    await async_client.tasks.enqueue("t")

            server.ask("ACL", "SETUSER", user, "-rpush")
            await expect(r"does not allow tasks/enqueue.*coordq acl writer")
            await expect(r"No script was run.*\+rpush")

            server.ask("ACL", "SETUSER", user, "+rpush")
            client.tasks.enqueue("t")
            await async_client.tasks.enqueue("t")

            server.ask("ACL", "SETUSER", user, "-rpush")
            server.ask("CLIENT", "KILL", "USER", user)
            await expect("No script was run")


def test_the_rights_are_checked_once(new_server: Callable[..., Server], namespace: str) -> None:
    """A task pays nothing for it."""
    own = new_server()
    with connect(add_user(own, "writer", namespace), namespace=namespace) as client:
        client.tasks.enqueue("t")
        own.ask("CONFIG", "RESETSTAT")
        client.tasks.enqueue("t")

    assert b"cmdstat_evalsha:calls=1," in own.ask("INFO", "commandstats")


def test_the_command_is_named_though_an_old_server_does_not() -> None:
    """The real reply of Redis 7.0 has only the number of the line."""
    reply = (
        "ERR The user executing the script can't run this command or subcommand script: 1, on "
        "@user_script:{0}."
    )
    lines = scripts.load("engine/hello").source.split("\n")
    number = next(at for at, line in enumerate(lines, 1) if "HSETNX" in line)
    refusal = redis.ResponseError(reply.format(number).removeprefix("ERR "))

    error = translate(refusal, "engine/hello", parse("redis://h?ns=shop"))

    assert isinstance(error, RedisAccessDenied)
    assert re.search(r"lacks \+hsetnx .*`coordq acl writer --namespace shop`", str(error))


@pytest.mark.long
def test_without_eval_an_admin_loads_the_scripts(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """Until then the user is told so, and it can never run Lua of its own."""
    own = new_server()
    url = add_user(own, "writer", namespace, "--no-eval")
    with pytest.raises(RedisAccessDenied, match="run `coordq doctor --load-scripts`"):
        connect(url, namespace=namespace)

    Shell(add_user(own, "admin", namespace, "--no-eval"), namespace).json(
        "doctor", "--load-scripts"
    )

    with connect(url, namespace=namespace) as client:
        client.tasks.enqueue("t")
        for words in (("EVAL", "return 1", "0"), ("SCRIPT", "LOAD", "return 1")):
            with pytest.raises(RedisAccessDenied):
                client.engine.execute(0, *words)


def test_each_node_of_a_cluster_is_checked(cluster: Cluster, namespace: str) -> None:
    """Users are not replicated, so nodes can differ."""
    for node in cluster.nodes:
        add_user(node, "writer", namespace)
    url = cluster.url.replace("://", f"://{namespace}-writer:secret@") + "?shards=32"
    first = cluster.primary_of(cluster.hash_slot_of(namespace))
    with connect(url, namespace=namespace) as client:
        client.queues.pause("default")
    for node in cluster.nodes:
        assert denials(node, namespace) == []
        node.ask("ACL", "SETUSER", f"{namespace}-writer", "+zadd" if node is first else "-zadd")

    with (
        connect(url, namespace=namespace) as client,
        pytest.raises(RedisAccessDenied, match="zadd"),
    ):
        client.queues.pause("default")


def test_a_sentinel_needs_only_the_rules_of_the_guide(
    sentinel_group: SentinelGroup, namespace: str
) -> None:
    """The line is taken from docs/production/security.md."""
    guide = (Path(__file__).parents[2] / "docs/production/security.md").read_text()
    (rules,) = re.findall(r"^ACL SETUSER \S+ (.*\+sentinel.*)$", guide, re.MULTILINE)
    assert sentinel_group.sentinel is not None
    sentinel_group.sentinel.ask("ACL", "SETUSER", namespace, *rules.split())
    add_user(sentinel_group.master, "writer", namespace)
    url = sentinel_group.url.replace("://", f"://{namespace}-writer:secret@")

    with connect(
        f"{url}?durability=replicas&sentinel_username={namespace}&sentinel_password=PASSWORD",
        namespace=namespace,
    ) as client:
        client.tasks.enqueue("t")

    assert denials(sentinel_group.master, namespace) == []
    assert denials(sentinel_group.sentinel, namespace) == []

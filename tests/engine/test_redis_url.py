"""What a Redis URL means, what is refused, and that a password is never shown."""

from __future__ import annotations

import os
import subprocess
import sys
import traceback
from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st
from redis.connection import parse_url

from coordq.engine.redis_url import mask_password, parse, wrong_url
from coordq.errors import InvalidInput, is_error
from tests.raising import raises_code

SECRET = "s3cr3t"


def test_no_url_means_the_embedded_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bare checkout works without a setting."""
    monkeypatch.delenv("COORDQ_URL", raising=False)

    assert parse() == parse("embedded://")
    assert (parse().kind, parse().namespace, parse().shards) == ("embedded", "main", 0)


def test_an_empty_url_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unset variable in a compose file must not mean a private server that no worker reads."""
    with raises_code("invalid-url", match="URL of Redis is empty"):
        parse("")
    monkeypatch.setenv("COORDQ_URL", "")

    assert parse("redis://h").url == "redis://h"
    with raises_code("invalid-url", match="COORDQ_URL is empty"):
        parse()


def test_the_environment_names_url_and_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deployments are configured this way."""
    monkeypatch.setenv("COORDQ_URL", "redis://example:7000/3")
    monkeypatch.setenv("COORDQ_NAMESPACE", "env")

    assert (parse().url, parse().namespace) == ("redis://example:7000/3", "env")


def test_the_argument_beats_the_url_beats_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """The setting closest to the code wins."""
    monkeypatch.setenv("COORDQ_NAMESPACE", "env")

    assert parse("redis://h?ns=url", namespace="arg").namespace == "arg"
    assert parse("redis://h?ns=url").namespace == "url"
    assert parse("redis://h").namespace == "env"


@pytest.mark.parametrize(
    "url",
    [
        "redis://localhost",
        "redis://localhost:6380/3",
        "redis://user:pw@localhost/0?socket_timeout=5",
        "rediss://localhost?ssl_cert_reqs=none",
        "unix:///tmp/redis.sock?db=2",
        "unix://user:pw@/tmp/redis.sock",
        "redis://[::1]:6379/0",
    ],
)
def test_plain_urls_go_to_redis_py_unchanged(url: str) -> None:
    """Users can keep the URLs that they have."""
    assert (parse(url).kind, parse(url).url) == ("plain", url)


def test_our_own_parameters_do_not_go_to_redis_py() -> None:
    """It would refuse them."""
    address = parse("redis://h:1/2?ns=team&shards=4&socket_timeout=5")

    assert (address.namespace, address.shards) == ("team", 4)
    assert address.url == "redis://h:1/2?socket_timeout=5"


def test_an_embedded_address_may_have_a_path() -> None:
    """The path may start at the root or at the home directory."""
    assert parse("embedded://data").path == str(Path.cwd() / "data")
    assert parse("embedded:///tmp/a b").path == "/tmp/a b"
    assert parse("embedded://~/queue").path == "~/queue"
    assert parse("embedded:///tmp/q?ns=x").path == "/tmp/q"
    assert parse("fake://one").path == "one"


def test_a_sentinel_address_names_hosts_and_service() -> None:
    """Credentials and database are those of the master."""
    address = parse("redis+sentinel://u:p%40w@h1,h2:7000,[::1]:7001/mymaster/2?socket_timeout=5")

    assert address.hosts == (("h1", 26379), ("h2", 7000), ("::1", 7001))
    assert address.service == "mymaster"
    assert address.options == {
        "username": "u",
        "password": "p@w",
        "db": 2,
        "socket_timeout": 5.0,
    }


def test_a_cluster_address_names_hosts() -> None:
    """Any node will do; one is enough."""
    assert parse("redis+cluster://h1,h2:7000").hosts == (("h1", 6379), ("h2", 7000))
    assert parse("redis+cluster://:pw@h1?shards=4").options == {"password": "pw"}
    assert parse("rediss+cluster://h1").options == {"ssl": True}
    assert parse("rediss+sentinel://h1/m").options == {"ssl": True}


@pytest.mark.parametrize(
    "url",
    [
        "localhost:6379",
        "http://localhost",
        "redis:/localhost",
        "   ",
        "redis://localhost:port",
        "redis://localhost:99999",
        "redis://localhost/not-a-number",
        "redis://localhost?socket_timeout=soon",
        "redis://localhost?no_such_parameter=1",
        "redis://localhost?max_connections=5",
        "redis://localhost?decode_responses=true",
        "redis://localhost?protocol=3",
        "redis://[::1",
        "redis://h?shards=-1",
        "redis://h?shards=many",
        "redis://h?shards=1025",
        "redis+cluster://",
        "redis+cluster://h:port",
        "redis+cluster://h:0",
        "redis+cluster://h:65536",
        "redis+cluster://:7000",
        "redis+cluster://h/name",
        "redis+cluster://h?no_such_parameter=1",
        "redis+cluster://h?decode_responses=1",
        "redis+sentinel://h",
        "redis+sentinel://h/",
        "redis+sentinel:///name",
        "redis+sentinel://h/name/db",
        "redis+sentinel://h/name?no_such_parameter=1",
        "rediss+sentinel://h/name?no_such_parameter=1",
        "embedded:///tmp?x=1",
        "fake://a?x=1",
        "redis://:pw@/0",
        "redis://redis..svc",
        "redis+cluster://redis..svc",
        "redis://:6379/0",
        "redis://h?retry=3",
        "redis://h?socket_timeout=-1",
        "unix://:123/x@/tmp/redis.sock",
        "redis+cluster://h,[::1",
        "redis://:123#x@db/0",
        "redis://:123?x@db/0",
        "redis://h?ssl_cert_reqs=none",
        "rediss://h?ssl_cert_reqs=sometimes",
        "rediss+cluster://h?ssl_cert_reqs=sometimes",
        "rediss://h?ssl_ca_certs=/no/such.pem",
        "rediss://h?ssl_certfile=/no/such.pem",
        "rediss://h?ssl_keyfile=/dev/null",
        "rediss://h?ssl_ciphers=rot13",
        "rediss://h?ssl_min_version=9",
        "rediss://h?ssl_validate_ocsp=1",
    ],
)
def test_an_invalid_url_is_refused(url: str) -> None:
    """It fails when it is parsed, not with a TypeError at the first connection."""
    with raises_code("invalid-url") as caught:
        parse(url)

    assert caught.value.code == "invalid-url"


@pytest.mark.parametrize("namespace", ["", "Team", "a b", "a{b", "-a", "x" * 33, "ü"])
def test_a_bad_namespace_is_refused(namespace: str) -> None:
    """It ends up in keys, inside the braces of a hash tag."""
    with raises_code("invalid-name"):
        parse(f"redis://h?ns={namespace or '-'}")


@pytest.mark.parametrize(
    "url",
    [
        f"redis://user:{SECRET}@host:1/0",
        f"redis://:{SECRET}@host",
        f"redis://user:{SECRET}@host?ns=x&socket_timeout=5",
        f"redis://host?password={SECRET}",
        f"rediss://host?ssl_password={SECRET}&db=1",
        f"redis+sentinel://user:{SECRET}@h1,h2/name",
        f"redis+cluster://user:{SECRET}@h1,h2",
        f"unix://user:{SECRET}@/tmp/socket",
    ],
)
def test_a_password_is_never_shown(url: str) -> None:
    """Not in messages, not in a repr that ends up in a log."""
    address = parse(url)

    assert SECRET not in address.shown
    assert "***" in address.shown
    assert SECRET not in repr(address)


@pytest.mark.parametrize(
    "url",
    [
        f"redis://user:{SECRET}@host:port/0",
        f"redis://user:{SECRET}/x@host",
        f"redis://user:{SECRET}#x@host",
        f"redis://user:{SECRET}?x@host",
        f"redis://user:a@{SECRET}@host:port",
        f"redis://user:{SECRET}@[host",
        f"redis://user:{SECRET}@host?nonsense=1",
        f"http://user:{SECRET}@host",
        f"user:{SECRET}@host",
        f"redis://user:{SECRET}",
        f"redis:/:{SECRET}@host",
        f"redis://{SECRET}@host:port",
        f"redis://:{SECRET}@host".encode(),
        f"redis+cluster://user:{SECRET}@",
        f"redis+sentinel://user:{SECRET}@host",
        f"redis+cluster://user:{SECRET}@host:x",
        f"redis://host?password={SECRET}&nonsense=1",
    ],
)
def test_a_refusal_does_not_show_the_password(url: str) -> None:
    """A typing error must not put it into a log: not the message, not the facts, not the cause."""
    with raises_code("invalid-url") as caught:
        parse(url)

    assert SECRET not in "".join(traceback.format_exception(caught.value)).split("Error", 1)[-1]
    assert SECRET not in str(caught.value)
    assert SECRET not in repr(caught.value.facts)


def test_masking_leaves_the_rest_readable() -> None:
    """One must see which server is meant."""
    assert mask_password("redis://user:pw@host:1/2?ns=a") == "redis://user:***@host:1/2?ns=a"
    assert mask_password("redis://host:1/2") == "redis://host:1/2"


@pytest.mark.parametrize("url", ["rediss://h", "rediss+sentinel://h/m", "rediss+cluster://h"])
def test_certificate_requirements_may_be_written_as_for_celery(url: str) -> None:
    """Hosting providers print URLs with CERT_NONE."""
    assert parse(f"{url}?ssl_cert_reqs=CERT_NONE") == parse(f"{url}?ssl_cert_reqs=none")


PASSWORDS = st.lists(st.sampled_from([*"#/?@:&=[]", "123", SECRET]), min_size=1).map("".join)
PASSWORD_PLACES = ("redis://:{}@db/0", "redis://user:{}@db:1", "redis://db:1?password={}x")


@pytest.mark.integration
@pytest.mark.parametrize("place", [*PASSWORD_PLACES, "redis+cluster://:{}@db"])
@given(PASSWORDS)
def test_no_password_leads_to_another_server_or_is_shown(place: str, password: str) -> None:
    """Generated passwords are pasted into URLs without encoding."""
    try:
        address = parse(place.format(password))
    except InvalidInput as error:
        if not is_error(error, "invalid-url"):
            raise
        shown = f"{error} {error.facts}"
    else:
        shown = f"{address} {address!r}"
        assert (address.hosts[0][0] if address.hosts else parse_url(address.url)["host"]) == "db"

    assert SECRET not in shown


@pytest.mark.integration
@given(PASSWORDS)
def test_an_encoded_password_arrives_as_it_is(password: str) -> None:
    """The advice of the error message works."""
    address = parse(f"redis://:{quote(password, safe='')}@db/0")

    assert parse_url(address.url)["password"] == password


@pytest.mark.integration
@pytest.mark.parametrize(("url", "warnings"), [(None, 1), ("embedded://", 0)])
def test_a_pod_without_a_url_gets_one_warning(url: str | None, warnings: int) -> None:
    """Its tasks would go to a Redis that no worker sees, and that ends with the pod."""
    program = f"from coordq.engine.redis_url import parse; parse({url!r}); parse({url!r})"
    environment = os.environ | {"KUBERNETES_SERVICE_HOST": "10.0.0.1"}

    ended = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True
    )

    assert ended.stderr.count("COORDQ_URL is not set") == warnings


def test_nothing_is_shown_if_a_password_may_begin_anywhere() -> None:
    """Its first part stands before what looks like a parameter."""
    assert mask_password(f"redis://:{SECRET}?password=x@db") == "***"


@pytest.mark.parametrize("server", ["redis://ada@db", "redis+cluster://ada@a,b"])
def test_the_password_can_come_from_a_file(tmp_path: Path, server: str) -> None:
    """The URL that a worker passes on names only the file."""
    url = f"{server}?password_file={tmp_path / 'password'}"
    with pytest.raises(InvalidInput, match="password_file cannot be used"):
        parse(url)
    (tmp_path / "password").write_text("open sesame\n")

    address = parse(parse(url).url)

    assert (address.options["username"], address.options["password"]) == ("ada", "open sesame")
    assert "sesame" not in address.url
    with pytest.raises(InvalidInput, match="leave out the password"):
        parse(url.replace("ada@", "ada:other@"))


def test_a_path_may_contain_an_at_sign() -> None:
    """It is no password there."""
    assert parse("embedded:///srv/ada@home").path == "/srv/ada@home"


def test_the_url_for_another_process_keeps_its_parameters() -> None:
    """The number of shards is added to them."""
    address = parse("redis://h?socket_timeout=9&shards=4")

    assert parse(address.with_shards) == address


def test_a_suggested_url_keeps_its_durability() -> None:
    """Following the advice must not turn it off."""
    error = wrong_url(parse("rediss://h?durability=replicas"), "does not use TLS", "redis://h")

    assert str(error).endswith("Use redis://h?durability=replicas")


@pytest.mark.parametrize("rest", ["://:pw@host/2", "s://host", "+sentinel://a,b/main"])
def test_valkey_may_stand_for_redis(rest: str) -> None:
    assert parse(f"valkey{rest}") == parse(f"redis{rest}")


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ('"redis://:hunter2@host:6379"', '"redis://:***@host:6379"'),
        ('"redis://host:6379"', '"redis://host:6379"'),
        ("'valkey://ada:hunter2'", "'valkey://ada:***"),
    ],
)
def test_quotes_around_a_url_are_named_as_the_fault(url: str, shown: str) -> None:
    with pytest.raises(InvalidInput, match="remove the quotes") as caught:
        parse(url)

    assert caught.value.facts["url"] == shown

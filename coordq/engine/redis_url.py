"""Parses Redis URLs.

| URL | means |
| --- | --- |
| `embedded://[path]` | a private server on this machine; one for each project, or for each path |
| `redis://` `rediss://` `unix://` | a server |
| `redis+sentinel://[user:pass@]h1[:port],h2,h3/name[/db]` | Sentinel (`rediss+…` with TLS) |
| `redis+cluster://[user:pass@]h1[:port],h2` | Cluster (`rediss+…` with TLS) |
| `fake://[name]` | fakeredis, for unit tests only |

coordq's own query parameters are `ns` (namespace), `shards`, OBJECT_OPTIONS and
SENTINEL_OPTIONS. redis-py gets the others.

redis-py is imported only for URLs that need it, and as a whole: to begin with one of its modules
fails while another thread imports the package.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from coordq.base import settings
from coordq.base.ids import SHARDS_MAX
from coordq.base.names import check_name
from coordq.errors import CoordqError, InvalidInput

DEFAULT_URL: Final = "embedded://"
DEFAULT_NAMESPACE: Final = "main"
_SINGLE_SERVER: Final = {"redis", "rediss", "unix"}
_SEVERAL_HOSTS: Final = {
    "redis+sentinel": (26379, False),
    "rediss+sentinel": (26379, True),
    "redis+cluster": (6379, False),
    "rediss+cluster": (6379, True),
}
_CREDENTIALS: Final = re.compile(r"^(\s*[\w+]+://(?:[^:/?#]*:)?)?.*@", re.DOTALL)
_WITHOUT_HOST: Final = re.compile(r"^(rediss?://[^:/@\[]*:)(?!\d*(?:[/?]|$))[^@]*$")
"""What is not a port may be a password whose `@host` was cut off, as by a shell."""
_QUERY_SECRET: Final = re.compile(r"(password=).*", re.DOTALL | re.IGNORECASE)
_ENCODE: Final = "in its credentials, write # / ? @ & [ ] as %23 %2F %3F %40 %26 %5B %5D"
_FIXED_OPTIONS: Final = ("protocol", "decode_responses", "encoding", "encoding_errors")
"""Options of a redis-py connection that coordq needs as they are."""
_UNSUPPORTED_OPTIONS: Final = ("retry", "redis_connect_func", "parser_class")
"""Options that take Python objects, which a URL cannot hold."""
SENTINEL_OPTIONS: Final = ("sentinel_username", "sentinel_password", "sentinel_ssl")
"""How to reach Sentinels that differ from their master."""
SCHEMES: Final = ("embedded", *sorted(_SINGLE_SERVER), *_SEVERAL_HOSTS, "fake")
OBJECT_OPTIONS: Final = ("credential_provider", "ssl_context")
"""Options that are Python objects. `connect` takes the objects. A URL names them by import path, so
that they also reach the processes that a worker starts."""


@dataclass(frozen=True, slots=True)
class RedisURL:
    """A parsed URL."""

    kind: str
    """embedded, plain, sentinel, cluster or fake."""
    url: str = field(repr=False)
    """The URL without `ns` and `shards`; for showing, use `shown`."""
    namespace: str
    shards: int
    """How many the URL asks for; 0: as many as the namespace has."""
    path: str = ""
    """The directory of an embedded server, or the name of a fake one."""
    hosts: tuple[tuple[str, int], ...] = ()
    service: str = ""
    """The master's name, for Sentinel."""
    options: dict[str, Any] = field(default_factory=dict, repr=False)
    """Keyword arguments for redis-py connections: credentials, database, TLS."""
    sentinel_options: dict[str, str] = field(default_factory=dict, repr=False)

    @property
    def has_rotating_login(self) -> bool:
        """Whether a credential provider gives user and password."""
        return "credential_provider" in self.options

    @property
    def shown(self) -> str:
        """The URL with its password hidden."""
        return mask_password(self.url)

    @property
    def with_shards(self) -> str:
        """The URL for another process, to which it means the same whatever its settings are."""
        return f"{self.url}{'&' if '?' in self.url else '?'}shards={self.shards}"

    def __str__(self) -> str:
        """Server and namespace, for logs."""
        return f"{self.shown}, namespace {self.namespace}"


def mask_password(url: str) -> str:
    """`url` with anything hidden that may be a password, even if it is not a valid URL."""
    secret = _QUERY_SECRET.search(url)
    if secret and "@" in secret[0]:  # it is not known where the password begins
        return "***"
    url = _WITHOUT_HOST.sub(r"\1***", _QUERY_SECRET.sub(r"\1***", url))
    is_path = url.startswith(("embedded://", "unix:///"))
    return url if is_path else _CREDENTIALS.sub(r"\1***@", url)


def parse(url: str | None = None, *, namespace: str | None = None, **objects: object) -> RedisURL:
    """Parse `url`; by default COORDQ_URL, else the embedded server of this project.

    The namespace is the argument, the URL's `ns`, COORDQ_NAMESPACE or "main". `objects` are the
    OBJECT_OPTIONS, and replace those that the URL names.
    Raises InvalidInput (invalid-url), also for an empty URL; InvalidInput (invalid-name).
    """
    url = _chosen_url(url)
    scheme, separator, _ = url.partition("://")
    if not separator or scheme not in SCHEMES:
        raise _invalid(url, f"start it with one of {', '.join(s + '://' for s in SCHEMES)}")
    try:
        return _with_objects(_parse(url, scheme, namespace), objects)
    except CoordqError:
        raise
    except (ValueError, TypeError) as error:
        # the error may quote a part of the password
        has_password = mask_password(url) != url
        why = f"check its host, port and parameters, and {_ENCODE}" if has_password else str(error)
        raise _invalid(url, why) from None


def _chosen_url(url: object) -> str:
    """The argument, the setting or the default. An empty one is most often an unset variable."""
    if url == "" or (url is None and settings.is_empty("URL")):
        what = "COORDQ_URL" if url is None else "The URL of Redis"
        raise InvalidInput(
            f"{what} is empty. Set it to the address of your Redis, or to embedded:// for a "
            "private one on this machine.",
            code="invalid-url",
            url="",
        )
    if url is None:
        return settings.get("URL") or DEFAULT_URL
    if not isinstance(url, str):
        raise _invalid(str(url), f"give text, not {type(url).__name__}")
    return url


def _invalid(url: str, why: str) -> InvalidInput:
    shown = mask_password(url)
    return InvalidInput(f"{shown!r} is not a Redis address: {why}.", code="invalid-url", url=shown)


def wrong_url(address: RedisURL, what: str, right: str) -> InvalidInput:
    """The error for a URL that does not fit its server.

    what: what the server is or does. right: a URL without parameters; it gets those that still fit.
    """
    query = _read_query(address.url.partition("?")[2])
    query |= {"ns": address.namespace} if address.namespace != DEFAULT_NAMESPACE else {}
    query |= {"shards": str(address.shards)} if address.shards else {}
    fits = {"ssl": right.startswith("rediss"), "sentinel": "+sentinel://" in right}
    kept = {
        name: "***" if "password" in name.lower() else value
        for name, value in query.items()
        if fits.get(name.partition("_")[0], True)
    }
    right += f"?{urlencode(kept, safe='*:/')}" if kept else ""
    return InvalidInput(
        f"The server at {address.shown} {what}. Use {right}", code="invalid-url", url=address.shown
    )


def _with_objects(address: RedisURL, given: dict[str, object]) -> RedisURL:
    """Adds the credential provider and the SSL context to the options."""
    query = _read_query(address.url.partition("?")[2])
    objects = read_objects({name: given.get(name) or query.get(name) for name in OBJECT_OPTIONS})
    url = address.url
    options = address.options
    if objects and address.kind in {"embedded", "fake"}:
        raise _invalid(url, f"{next(iter(objects))} is for a Redis server")
    if "credential_provider" in objects and options.keys() & {"username", "password"}:
        raise _invalid(url, "leave out user and password, which credential_provider gives")
    if "ssl_context" in objects and not url.startswith("rediss"):
        raise _invalid(url, "for ssl_context, the scheme must begin with rediss")
    if "ssl_context" in objects and any(name.startswith("ssl_") for name in options):
        raise _invalid(url, "ssl_context replaces the other ssl_ parameters; leave them out")
    return replace(address, options=options | objects)


def _parse(url: str, scheme: str, namespace: str | None) -> RedisURL:
    parts = urlsplit(url)
    # After an unencoded # / or ? in a password, what stands before it would be taken for the host.
    is_path = scheme in {"embedded", "fake"} or (
        scheme == "unix" and not parts.netloc.rpartition("@")[2]
    )
    if "#" in url or "@" in parts.query or ("@" in parts.path and not is_path):
        raise _invalid(url, _ENCODE)
    query = _read_query(parts.query)
    chosen = namespace or query.pop("ns", None) or settings.get("NAMESPACE") or DEFAULT_NAMESPACE
    query.pop("ns", None)
    check_name("namespace", chosen)
    shards = _shards(query.pop("shards", "0"))
    without_own = url.partition("?")[0] + (f"?{urlencode(query)}" if query else "")
    if scheme in _SINGLE_SERVER:
        options = _single_server_options(url, without_own, parts.path if scheme != "unix" else "")
        return RedisURL("plain", without_own, chosen, shards, options=options)
    if scheme in _SEVERAL_HOSTS:
        return _parse_hosts(without_own, scheme, chosen, shards, query)
    if query:
        raise _invalid(url, f"there is no parameter {next(iter(query))!r}")
    path = unquote(parts.netloc + parts.path)
    if scheme == "embedded":
        path = _data_directory(path)
        without_own = f"embedded://{quote(path, errors='surrogateescape')}"
    return RedisURL(scheme, without_own, chosen, shards, path=path)


def _read_query(text: str) -> dict[str, str]:
    query = dict(parse_qsl(text.strip("&"), strict_parsing=True))
    if "ssl_cert_reqs" in query:  # Celery writes CERT_NONE where redis-py takes none
        query["ssl_cert_reqs"] = query["ssl_cert_reqs"].lower().removeprefix("cert_")
    return query


def _data_directory(path: str) -> str:
    """The directory of an embedded server, in a form that a later `chdir` does not change."""
    from coordq.engine.embedded.data_dir import default_path

    if not path:
        return str(default_path())
    return path if path.startswith("~") else str(Path(path).absolute())


def _shards(text: str) -> int:
    if not text.isdigit() or int(text) > SHARDS_MAX:
        raise InvalidInput(
            f"shards={text!r}: use a number from 1 to {SHARDS_MAX}.",
            code="invalid-url",
            shards=text,
        )
    return int(text)


def server_options(url: str) -> tuple[str, dict[str, Any]]:
    """The kind of connection (tcp, ssl or unix) and its options, for the URL of a single server."""
    parts = urlsplit(url)
    kind = {"unix": "unix", "rediss": "ssl"}.get(parts.scheme, "tcp")
    if parts.query:
        import redis

        parsed: dict[str, Any] = dict(redis.connection.parse_url(url))
        for name in ("connection_class", *OBJECT_OPTIONS):
            parsed.pop(name, None)
        return kind, parsed
    texts = {"username": parts.username, "password": parts.password}
    texts |= {"path": parts.path} if kind == "unix" else {"host": parts.hostname}
    options: dict[str, Any] = {name: unquote(text) for name, text in texts.items() if text}
    if kind != "unix" and parts.port is not None:
        options["port"] = parts.port
    if kind != "unix" and parts.path.strip("/"):
        options["db"] = int(parts.path.strip("/"))
    return kind, options


def _single_server_options(url: str, without_own: str, path: str) -> dict[str, Any]:
    if path.strip("/") and not path.strip("/").isdigit():
        raise _invalid(url, f"{path!r} is not the number of a database")
    kind, options = server_options(without_own)
    # `redis://:$PASSWORD@$HOST` with an unset variable; a bare `redis://` means localhost
    if urlsplit(url).netloc and not options.keys() & {"host", "path"}:
        raise _invalid(url, "it names no host")
    _check_host(options.get("host", ""))
    if kind == "ssl" or "?" in without_own:
        from redis import Connection, SSLConnection, UnixDomainSocketConnection

        classes = {"tcp": Connection, "ssl": SSLConnection, "unix": UnixDomainSocketConnection}
        _check_options(url, classes[kind], options)
    return options


def _check_host(host: str) -> None:
    try:
        host.encode("idna")  # as a socket does
    except UnicodeError:
        raise ValueError(f"a part of the host name {host!r} is empty or too long") from None


def _check_options(url: str, connection: Callable[..., object], options: dict[str, Any]) -> None:
    """Refuse options that a connection cannot have, before the first connection is made."""
    from redis import RedisError

    for name, value in options.items():
        if name in _FIXED_OPTIONS or name in _UNSUPPORTED_OPTIONS:
            raise _invalid(url, f"{name} cannot be set")
        if name in {"socket_timeout", "socket_connect_timeout"} and not 0 < value < math.inf:
            raise _invalid(url, f"{name} must be a number of seconds above 0")
    try:
        connection(**options)
    except TypeError as error:
        name = str(error).rpartition(" ")[2]
        if name.strip("'") not in mask_password(url):  # it may be the end of a password
            raise
        hint = "; for TLS the scheme begins with rediss" if name.startswith("'ssl") else ""
        raise _invalid(url, f"a connection takes no parameter {name}{hint}") from None
    except (RedisError, AttributeError) as error:
        raise _invalid(url, str(error)) from None
    if any(name.startswith("ssl_") for name in options):
        _check_tls(url, options)


def _check_tls(url: str, options: dict[str, Any]) -> None:
    """Try the TLS options now: when connecting, a missing file would look like an outage."""
    import ssl

    from coordq.engine import tls

    for name in options:
        if "ocsp" in name:
            raise _invalid(url, f"{name} cannot be set: Python's ssl module has no OCSP")
    try:
        tls.configure(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), options)
    except OSError as error:
        raise _invalid(url, str(error)) from None


def _parse_hosts(
    url: str, scheme: str, namespace: str, shards: int, query: dict[str, str]
) -> RedisURL:
    port, tls = _SEVERAL_HOSTS[scheme]
    parts = urlsplit(url)
    credentials, _, netloc = parts.netloc.rpartition("@")
    hosts = tuple(_host(text, port) for text in netloc.split(",") if text)
    if not hosts:
        raise _invalid(url, "it names no host")
    own = (*OBJECT_OPTIONS, *(SENTINEL_OPTIONS if scheme.endswith("sentinel") else ()))
    others = {name: text for name, text in query.items() if name not in own}
    options = _options(url, others, credentials, tls=tls)
    rest = [unquote(text) for text in parts.path.split("/") if text]
    if scheme.endswith("cluster"):
        if rest:
            raise _invalid(url, "a cluster has one database, and no name")
        return RedisURL("cluster", url, namespace, shards, hosts=hosts, options=options)
    if not rest:
        raise _invalid(url, "it lacks the master's name: …://host/name")
    if len(rest) > 1:
        options["db"] = int(rest[1])
    if query.get("sentinel_ssl", "false") != "false":
        raise _invalid(
            url, "sentinel_ssl can only be false; Sentinels use TLS if their master does"
        )
    address = RedisURL("sentinel", url, namespace, shards, hosts=hosts, options=options)
    given: dict[str, str] = {name: query[name] for name in SENTINEL_OPTIONS if name in query}
    return replace(address, service=rest[0], sentinel_options=given)


def _options(url: str, query: dict[str, str], credentials: str, *, tls: bool) -> dict[str, Any]:
    from redis import Connection, SSLConnection, connection

    parsers: Mapping[str, Any] = connection.URL_QUERY_ARGUMENT_PARSERS
    options: dict[str, Any] = {name: parsers.get(name, str)(text) for name, text in query.items()}
    user, _, password = credentials.partition(":")
    if user:
        options["username"] = unquote(user)
    if password:
        options["password"] = unquote(password)
    _check_options(url, SSLConnection if tls else Connection, options)
    return {**options, "ssl": True} if tls else options


def _host(text: str, port: int) -> tuple[str, int]:
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        separator = rest[:1]
        number = rest[1:]
    else:
        host, separator, number = text.partition(":")
    if not host:
        raise ValueError(f"{text!r} names no host")
    _check_host(host)
    if separator:
        port = int(number)
    if not 0 < port < 65536:  # noqa: PLR2004 - 16 bits
        raise ValueError(f"there is no port {port}")
    return host, port


class CheckedProvider:
    """A credential provider of redis-py whose failures count as a refused login."""

    def __init__(self, provider: Any) -> None:
        self._provider = provider

    def get_credentials(self) -> tuple[str, ...]:
        """Returns the password, or the user and the password. It may block."""
        from redis import AuthenticationError

        name = type(self._provider).__name__
        try:
            found = self._provider.get_credentials()
        except Exception as error:
            raise AuthenticationError(f"{name}.get_credentials() raised {error!r}") from error
        if not (isinstance(found, tuple) and len(found) in {1, 2} and found[-1]):
            raise AuthenticationError(f"{name}.get_credentials() returned no (user, password)")
        return tuple(part for part in found if part)


def read_objects(given: dict[str, Any]) -> dict[str, Any]:
    """The OBJECT_OPTIONS of a connection, from objects or import paths; None is left out.

    Raises InvalidInput (invalid-url).
    """
    objects: dict[str, Any] = {}
    for name, value in given.items():
        if value is None:
            continue
        found = _load(name, value) if isinstance(value, str) else value
        if name == "credential_provider":
            is_right = hasattr(found, "get_credentials") and not isinstance(found, type)
            objects[name] = CheckedProvider(found)
            wanted = "a redis.CredentialProvider"
        else:
            import ssl

            is_right = isinstance(found, ssl.SSLContext)
            objects[name] = found
            wanted = "an ssl.SSLContext"
        if not is_right:
            raise InvalidInput(
                f"{name} must be {wanted}, not {type(found).__name__}.", code="invalid-url"
            )
    return objects


@cache
def _load(name: str, path: str) -> object:
    """The object at an import path. A class or function is called, once in each process."""
    from pkgutil import resolve_name

    try:
        if (here := str(Path.cwd())) not in sys.path:  # the `coordq` program does not search it
            sys.path.append(here)
        found = resolve_name(path)
        return found() if callable(found) else found
    except Exception as error:
        raise InvalidInput(
            f"{name}={path} cannot be loaded: {error!r}. Give module:name, where the name is the "
            "object, or a class or function that makes it without arguments.",
            code="invalid-url",
        ) from error

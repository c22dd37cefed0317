"""Parses Redis URLs.

| URL | means |
| --- | --- |
| `embedded://[path]` | a private server on this machine; one for each project, or for each path |
| `redis://` `rediss://` `unix://` | a server |
| `redis+sentinel://[user:pass@]h1[:port],h2,h3/name[/db]` | Sentinel (`rediss+…` with TLS) |
| `redis+cluster://[user:pass@]h1[:port],h2` | Cluster (`rediss+…` with TLS) |
| `fake://[name]` | fakeredis, for unit tests only |

In each scheme, `valkey` may stand for `redis`.

coordq's own query parameters are `ns` (namespace), `shards`, `durability`, `password_file`,
OBJECT_OPTIONS and SENTINEL_OPTIONS. redis-py gets the others.

redis-py is imported inside functions, so that defining an agent does not load it. It is imported as
a whole package, since importing a submodule first fails if another thread is importing the package.
"""

from __future__ import annotations

import logging
import math
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit

from coordq.base import settings
from coordq.base.ids import SHARDS_MAX
from coordq.base.names import check_name
from coordq.errors import CoordqError, InvalidInput

DEFAULT_URL: Final = "embedded://"
DEFAULT_NAMESPACE: Final = "main"
_SINGLE_SERVER: Final = {"redis", "rediss", "unix"}
_SEVERAL_HOSTS: Final = ("redis+sentinel", "rediss+sentinel", "redis+cluster", "rediss+cluster")
# Matches a URL up to the end of its credentials, such as "redis://user:secret@".
_CREDENTIALS: Final = re.compile(r"""^([\s"']*[\w+]+://(?:[^:/?#]*:)?)?.*@""", re.DOTALL)
_WITHOUT_HOST: Final = re.compile(
    r"""^(["']?(?:redis|valkey)s?://[^:/@\[]*:)(?!\d*(?:[/?]|["']?$))[^@]*$"""
)
"""Matches a URL such as "redis://user:secret", whose port is not a number.

The "port" may really be a password, if a shell has cut off the `@host` that followed it.
"""
_QUERY_SECRET: Final = re.compile(r"(password=).*", re.DOTALL | re.IGNORECASE)
_ENCODING_ADVICE: Final = (
    "in its credentials, write # / ? @ & [ ] % as %23 %2F %3F %40 %26 %5B %5D %25"
)
_FIXED_OPTIONS: Final = ("protocol", "decode_responses", "encoding", "encoding_errors")
"""The redis-py connection options that coordq depends on, and that a URL may not change."""
_UNSUPPORTED_OPTIONS: Final = ("retry", "redis_connect_func", "parser_class")
"""Options that take Python objects, which a URL cannot hold."""
SENTINEL_OPTIONS: Final = ("sentinel_username", "sentinel_password", "sentinel_ssl")
"""URL parameters for Sentinels whose login or TLS setting differs from the master's."""
SCHEMES: Final = ("embedded", *sorted(_SINGLE_SERVER), *_SEVERAL_HOSTS, "fake")
OBJECT_OPTIONS: Final = ("credential_provider", "ssl_context")
"""The options whose values are Python objects.

You can pass the objects to `connect`, or give their import paths in the URL. Import paths also work
in the child processes that a worker starts.
"""


@dataclass(frozen=True, slots=True)
class RedisURL:
    """A parsed URL."""

    kind: str
    """The kind of server: embedded, plain, sentinel, cluster or fake."""
    url: str = field(repr=False)
    """The URL without `ns`, `shards` and `durability`. Use `shown` to hide its password."""
    namespace: str = DEFAULT_NAMESPACE
    shards: int = 0
    """The shard count that the URL requests. 0 accepts the namespace's existing count."""
    path: str = ""
    """The directory of an embedded server, or the name of a fake one."""
    hosts: tuple[tuple[str, int], ...] = ()
    service: str = ""
    """The master's name, for Sentinel."""
    options: dict[str, Any] = field(default_factory=dict, repr=False)
    """Keyword arguments for redis-py connections: credentials, database, TLS."""
    sentinel_options: dict[str, str] = field(default_factory=dict, repr=False)
    wants_durability: bool = False
    """Whether the URL has `durability=replicas`."""
    accepts_loss: bool = False
    """Whether the URL has `durability=optional`, which accepts a server without persistence."""

    @property
    def can_have_replicas(self) -> bool:
        """Whether the server is external. Embedded and fake servers have no replicas."""
        return self.kind not in {"embedded", "fake"}

    @property
    def has_rotating_login(self) -> bool:
        """Whether the user and password come from a credential provider, and so may change."""
        return "credential_provider" in self.options

    @property
    def has_hidden_password(self) -> bool:
        """Whether `mask_password` has replaced a password."""
        return "***" in (self.options.get("password"), *self.sentinel_options.values())

    @property
    def shown(self) -> str:
        """The URL with its password hidden."""
        return mask_password(self.url)

    @property
    def with_shards(self) -> str:
        """The URL with an explicit `shards` parameter, for passing to another process."""
        separator = "&" if "?" in self.url else "?"
        return f"{self.url}{separator}shards={self.shards}"

    def as_settings(self) -> dict[str, str]:
        """Returns the `URL` and `NAMESPACE` settings that point a child process to this address.

        A setting is omitted if the user has not set it and its default applies. The application may
        load that setting from a .env file, and `load_dotenv` never overwrites a variable. Passing
        the default would hide the value in that file, so the worker could not notice that the
        application expects a different Redis.
        """
        values = {}
        if not settings.is_unset("URL") or not self._is_default_server():
            values["URL"] = self.with_shards if self.shards else self.url
        if not settings.is_unset("NAMESPACE") or self.namespace != DEFAULT_NAMESPACE:
            values["NAMESPACE"] = self.namespace
        return values

    @property
    def database(self) -> tuple[object, ...]:
        """A value that is equal for all URLs of one database, whatever their credentials are."""
        host = self.options.get("host", "localhost")
        if host in {"127.0.0.1", "::1"}:
            host = "localhost"
        server = (host, self.options.get("port", 6379), self.options.get("path"))
        servers = (frozenset(self.hosts), self.service)
        return self.kind, self.path, server, servers, self.options.get("db", 0)

    def _is_default_server(self) -> bool:
        return self.kind == "embedded" and self.url == parse(DEFAULT_URL).url

    def __str__(self) -> str:
        """Returns server and namespace, for logs."""
        return f"{self.shown}, namespace {self.namespace}"


def mask_password(url: str) -> str:
    """Returns `url` with anything that may be a password hidden. The URL need not be valid."""
    secret = _QUERY_SECRET.search(url)
    # Hide the whole URL. With an "@" in a secret query parameter, we cannot tell where the password
    # starts and ends.
    if secret and "@" in secret[0]:
        return "***"
    url = _QUERY_SECRET.sub(r"\1***", url)
    url = _WITHOUT_HOST.sub(r"\1***", url)
    is_path = url.startswith(("embedded://", "unix:///"))
    return url if is_path else _CREDENTIALS.sub(r"\1***@", url)


def parse(url: str | None = None, *, namespace: str | None = None, **objects: object) -> RedisURL:
    """Parses the URL of a Redis.

    Args:
        url: Defaults to COORDQ_URL, and then to the embedded server of this project.
        namespace: Defaults to the URL's `ns`, then to COORDQ_NAMESPACE, and then to "main".
        **objects: The OBJECT_OPTIONS. They replace those that the URL names.

    Raises:
        InvalidInput: If the URL is empty or not valid (`invalid-url`), or the namespace is not
            valid (`invalid-name`).
    """
    if pinned := settings.pinned.get("URL"):
        url, namespace, objects = pinned, None, {}
    url = re.sub(r"^valkey(?=s?[:+])", "redis", _chosen_url(url))
    if url.startswith(("'", '"')):
        raise _invalid(url, "remove the quotes, which `docker run --env-file` keeps in a value")
    scheme, separator, _ = url.partition("://")
    if not separator or scheme not in SCHEMES:
        raise _invalid(url, f"start it with one of {', '.join(s + '://' for s in SCHEMES)}")
    try:
        return _with_objects(_with_password_file(_parse(url, scheme, namespace)), objects)
    except CoordqError:
        raise
    except (ValueError, TypeError) as error:
        # If the URL has a password, give general advice instead of the original error, which may
        # quote part of the password.
        has_password = mask_password(url) != url
        advice = f"check its host, port and parameters, and {_ENCODING_ADVICE}"
        raise _invalid(url, advice if has_password else str(error)) from None


def _chosen_url(url: object) -> str:
    """Returns `url`, falling back to COORDQ_URL and then to the default.

    An empty URL is rejected, because it usually comes from an unset shell variable.
    """
    if url == "" or (url is None and settings.is_empty("URL")):
        source = "COORDQ_URL" if url is None else "The URL of Redis"
        raise InvalidInput(
            f"{source} is empty. Set it to the address of your Redis, or to embedded:// for a "
            "private one on this machine.",
            code="invalid-url",
            url="",
        )
    if url is None:
        return settings.get("URL") or _default_url()
    if not isinstance(url, str):
        raise _invalid(str(url), f"expected a string, not {type(url).__name__}")
    return url


@cache  # Caching ensures that the warning is logged only once.
def _default_url() -> str:
    if settings.is_in_kubernetes():
        logging.getLogger("coordq").warning(
            "COORDQ_URL is not set, so this pod uses a private Redis: other pods do not see its "
            "tasks, and they are lost with it. Set COORDQ_URL, to embedded:// if you want that"
        )
    return DEFAULT_URL


def _invalid(url: str, why: str) -> InvalidInput:
    shown = mask_password(url)
    return InvalidInput(f"{shown!r} is not a Redis address: {why}.", code="invalid-url", url=shown)


def wrong_url(address: RedisURL, finding: str, suggested_url: str) -> InvalidInput:
    """Returns the error for a URL that does not match its server.

    Args:
        finding: What the server is or does, such as "expects TLS".
        suggested_url: A URL without parameters. The applicable parameters of `address` are added.
    """
    query = _read_query(address.url.partition("?")[2])
    if address.namespace != DEFAULT_NAMESPACE:
        query["ns"] = address.namespace
    if address.shards:
        query["shards"] = str(address.shards)
    if address.wants_durability:
        query["durability"] = "replicas"
    if address.accepts_loss:
        query["durability"] = "optional"
    applies_by_prefix = {
        "ssl": suggested_url.startswith("rediss"),
        "sentinel": "+sentinel://" in suggested_url,
    }
    kept = {}
    for name, value in query.items():
        prefix, _, _ = name.partition("_")
        if applies_by_prefix.get(prefix, True):
            kept[name] = "***" if name.lower().endswith("password") else value
    if kept:
        suggested_url += f"?{urlencode(kept, safe='*:/')}"
    message = f"The server at {address.shown} {finding}. Use {suggested_url}"
    return InvalidInput(message, code="invalid-url", url=address.shown)


def _with_password_file(address: RedisURL) -> RedisURL:
    """Adds the password from the file that the URL names, if any, to the options."""
    path = _read_query(address.url.partition("?")[2]).get("password_file")
    if path is None:
        return address
    if "password" in address.options:
        raise _invalid(address.url, "leave out the password, which password_file gives")
    from coordq.base.file_reader import read_text  # few URLs name a file

    try:
        password = read_text(Path(path)).rstrip("\r\n")
    except ValueError as error:
        raise _invalid(address.url, f"its password_file cannot be used: {error}") from None
    return replace(address, options=address.options | {"password": password})


def _with_objects(address: RedisURL, arguments: dict[str, object]) -> RedisURL:
    """Adds the credential provider and the SSL context to the options."""
    query = _read_query(address.url.partition("?")[2])
    given = {name: arguments.get(name) or query.get(name) for name in OBJECT_OPTIONS}
    objects = {name: _read_object(name, value) for name, value in given.items() if value}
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


def split_url(url: str) -> SplitResult:
    """Like `urlsplit`, but accepts IPv6 addresses in a host list, which newer Pythons reject."""
    hosts = re.match(r"[^:]*://(?:[^/?#]*@)?([^/?#]*)", url)
    if hosts is None or "," not in hosts[1]:
        return urlsplit(url)
    parts = urlsplit(url[: hosts.start(1)] + url[hosts.end(1) :])
    return parts._replace(netloc=parts.netloc + hosts[1])


def _parse(url: str, scheme: str, namespace: str | None) -> RedisURL:
    parts = split_url(url)
    _, _, host = parts.netloc.rpartition("@")
    is_path = scheme in {"embedded", "fake"} or (scheme == "unix" and not host)
    # Reject a URL whose password seems to contain an unencoded #, / or ?. Such a character ends the
    # host part early: in `redis://user:12/34@host`, "user:12" would be taken for the host and port.
    if "#" in url or "@" in parts.query or ("@" in parts.path and not is_path):
        raise _invalid(url, _ENCODING_ADVICE)
    query = _read_query(parts.query)
    namespace_in_url = query.pop("ns", None)
    namespace = namespace or namespace_in_url or settings.get("NAMESPACE") or DEFAULT_NAMESPACE
    check_name("namespace", namespace)
    shards = _shards(query.pop("shards", "0"))
    durability = query.pop("durability", None)
    address = replace(_parse_server(url, scheme, query), namespace=namespace, shards=shards)
    if durability is None:
        return address
    if durability == "optional":
        return replace(address, accepts_loss=True)
    if durability != "replicas":
        advice = "write durability=replicas or durability=optional, or use `coordq durability off`"
        raise _invalid(url, advice)
    if not address.can_have_replicas:
        raise _invalid(url, f"{scheme}:// has no replicas, so leave out durability")
    return replace(address, wants_durability=True)


def _parse_server(url: str, scheme: str, query: dict[str, str]) -> RedisURL:
    """Parses the server part of a URL. `query` must not contain `ns`, `shards` or `durability`."""
    parts = split_url(url)
    server_url, _, _ = url.partition("?")
    if query:
        server_url += f"?{urlencode(query)}"
    if scheme in _SINGLE_SERVER:
        database_path = "" if scheme == "unix" else parts.path
        options = _single_server_options(url, server_url, database_path)
        return RedisURL("plain", server_url, options=options)
    if scheme in _SEVERAL_HOSTS:
        return _parse_hosts(server_url, scheme, query)
    if query:
        raise _invalid(url, f"there is no parameter {next(iter(query))!r}")
    path = unquote(parts.netloc + parts.path)
    if scheme == "embedded":
        path = _data_directory(path)
        server_url = f"embedded://{quote(path, errors='surrogateescape')}"
    return RedisURL(scheme, server_url, path=path)


def _read_query(text: str) -> dict[str, str]:
    query = dict(parse_qsl(text.strip("&"), strict_parsing=True))
    if "ssl_cert_reqs" in query:  # Celery URLs use "CERT_NONE", while redis-py expects "none".
        query["ssl_cert_reqs"] = query["ssl_cert_reqs"].lower().removeprefix("cert_")
    return query


def _data_directory(path: str) -> str:
    """Returns the directory of an embedded server, in a form that survives a later `chdir`."""
    from coordq.engine.embedded.data_dir import default_path

    if not path:
        return str(default_path())
    return path if path.startswith("~") else str(Path(path).absolute())


def _shards(text: str) -> int:
    if not text.isdigit() or int(text) > SHARDS_MAX:
        message = f"shards={text!r}: use a number from 1 to {SHARDS_MAX}."
        raise InvalidInput(message, code="invalid-url", shards=text)
    return int(text)


def server_options(url: str) -> tuple[str, dict[str, Any]]:
    """Returns the kind of connection (tcp, ssl or unix) and its options, for a single server."""
    import redis

    kind = {"unix": "unix", "rediss": "ssl"}.get(urlsplit(url).scheme, "tcp")
    options: dict[str, Any] = dict(redis.connection.parse_url(url))
    for name in ("connection_class", "password_file", *OBJECT_OPTIONS):
        options.pop(name, None)
    return kind, options


def _single_server_options(url: str, server_url: str, path: str) -> dict[str, Any]:
    """Returns the checked connection options of a single server.

    Args:
        url: The URL as the user wrote it, for errors.
        server_url: The URL without `ns` and `shards`.
        path: The part of the URL that names the database, such as "/3".
    """
    if path.strip("/") and not path.strip("/").isdecimal():
        raise _invalid(url, f"{path!r} is not the number of a database")
    kind, options = server_options(server_url)
    # Reject a URL such as `redis://:$PASSWORD@$HOST` in which HOST was unset. A bare `redis://` is
    # allowed, and means localhost.
    if urlsplit(url).netloc and not options.keys() & {"host", "path"}:
        raise _invalid(url, "it names no host")
    _check_host(options.get("host", ""))
    if kind == "ssl" or "?" in server_url:
        from redis import Connection, SSLConnection, UnixDomainSocketConnection

        classes = {"tcp": Connection, "ssl": SSLConnection, "unix": UnixDomainSocketConnection}
        _check_options(url, classes[kind], options)
    return options


def _check_host(host: str) -> None:
    try:
        # Validate the host name now, with the same encoding that the socket module uses to connect.
        host.encode("idna")
    except UnicodeError:
        raise ValueError(f"a part of the host name {host!r} is empty or too long") from None


def _check_options(url: str, connection: Callable[..., object], options: dict[str, Any]) -> None:
    """Raises InvalidInput for unsupported connection options, without connecting."""
    from redis import RedisError

    for name, value in options.items():
        if name in _FIXED_OPTIONS or name in _UNSUPPORTED_OPTIONS:
            raise _invalid(url, f"{name} cannot be set")
        if name in {"socket_timeout", "socket_connect_timeout"} and not 0 < value < math.inf:
            raise _invalid(url, f"{name} must be a number of seconds above 0")
    try:
        connection(**options)
    except TypeError as error:
        # The error message ends with "unexpected keyword argument 'name'".
        _, _, name = str(error).rpartition(" ")
        # The unknown "option" may really be a misparsed part of the password. Show its name only if
        # the name is still visible in the URL after the password has been masked.
        if name.strip("'") not in mask_password(url):
            raise
        hint = "; for TLS the scheme begins with rediss" if name.startswith("'ssl") else ""
        raise _invalid(url, f"a connection takes no parameter {name}{hint}") from None
    except (RedisError, AttributeError) as error:
        raise _invalid(url, str(error)) from None
    if any(name.startswith("ssl_") for name in options):
        _check_tls(url, options)


def _check_tls(url: str, options: dict[str, Any]) -> None:
    """Raises InvalidInput if the TLS options cannot be used.

    Without this early check, a missing certificate file would look like a Redis outage when
    connecting.
    """
    import ssl

    from coordq.engine import tls

    for name in options:
        if "ocsp" in name:
            raise _invalid(url, f"{name} cannot be set: Python's ssl module has no OCSP")
    try:
        tls.configure(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), options)
    except OSError as error:
        raise _invalid(url, str(error)) from None


def _parse_hosts(url: str, scheme: str, query: dict[str, str]) -> RedisURL:
    """Parses the URL of Sentinels or of a Cluster, which may name several hosts."""
    default_port = 26379 if scheme.endswith("sentinel") else 6379
    parts = split_url(url)
    credentials, _, netloc = parts.netloc.rpartition("@")
    hosts = tuple(_host(text, default_port) for text in netloc.split(",") if text)
    if not hosts:
        raise _invalid(url, "it names no host")
    own_options = {"password_file", *OBJECT_OPTIONS}
    if scheme.endswith("sentinel"):
        own_options.update(SENTINEL_OPTIONS)
    for_redis_py = {name: text for name, text in query.items() if name not in own_options}
    options = _options(url, for_redis_py, credentials, tls=scheme.startswith("rediss"))
    segments = [unquote(text) for text in parts.path.split("/") if text]
    if scheme.endswith("cluster"):
        if segments:
            raise _invalid(url, "a cluster has one database, and no name")
        return RedisURL("cluster", url, hosts=hosts, options=options)
    if not segments:
        raise _invalid(url, "it lacks the master's name: …://host/name")
    master_name = segments.pop(0)
    if segments:
        options["db"] = int(segments[0])
    if query.get("sentinel_ssl", "false") != "false":
        raise _invalid(
            url, "sentinel_ssl can only be false; Sentinels use TLS if their master does"
        )
    address = RedisURL("sentinel", url, hosts=hosts, options=options)
    sentinel_options: dict[str, str] = {
        name: query[name] for name in SENTINEL_OPTIONS if name in query
    }
    return replace(address, service=master_name, sentinel_options=sentinel_options)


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
    """Parses `host[:port]` or `[IPv6][:port]`, with `port` as the default."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket:
            raise ValueError("an IPv6 address lacks its closing bracket")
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
    """Wraps a redis-py credential provider, and turns its failures into authentication errors."""

    def __init__(self, provider: Any) -> None:
        self._provider = provider

    def get_credentials(self) -> tuple[str, ...]:
        """Returns the password, or the user and the password. It may block."""
        from redis import AuthenticationError

        name = type(self._provider).__name__
        try:
            login = self._provider.get_credentials()
        except Exception as error:
            raise AuthenticationError(f"{name}.get_credentials() raised {error!r}") from error
        if not (isinstance(login, tuple) and len(login) in {1, 2} and login[-1]):
            raise AuthenticationError(f"{name}.get_credentials() returned no (user, password)")
        return tuple(part for part in login if part)


def _read_object(name: str, value: object) -> object:
    """Returns the object for one of the OBJECT_OPTIONS, importing it if `value` is a path.

    Raises:
        InvalidInput: If the object cannot be loaded or has the wrong type (`invalid-url`).
    """
    loaded = _load(name, value) if isinstance(value, str) else value
    if name == "credential_provider":
        if hasattr(loaded, "get_credentials") and not isinstance(loaded, type):
            return CheckedProvider(loaded)
        wanted = "a redis.CredentialProvider"
    else:
        import ssl

        if isinstance(loaded, ssl.SSLContext):
            return loaded
        wanted = "an ssl.SSLContext"
    raise InvalidInput(f"{name} must be {wanted}, not {type(loaded).__name__}.", code="invalid-url")


@cache
def _load(name: str, path: str) -> object:
    """Imports the object at `path`.

    If it is a class or function, it is called once per process, and the result is returned.
    """
    from pkgutil import resolve_name

    try:
        # Make modules in the working directory importable. Python does not do that for console
        # scripts such as `coordq`.
        if (here := str(Path.cwd())) not in sys.path:
            sys.path.append(here)
        target = resolve_name(path)
        return target() if callable(target) else target
    except Exception as error:
        raise InvalidInput(
            f"{name}={path} cannot be loaded: {error!r}. Give module:name, where the name is the "
            "object, or a class or function that creates it without arguments.",
            code="invalid-url",
        ) from error

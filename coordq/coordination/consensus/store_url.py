"""Parses the address of an etcd cluster: `etcd://[user:password@]host[:2379],host,host`.

The password `***` is replaced with COORDQ_CONSENSUS_PASSWORD, so an address that was printed with
its password masked still works.

`etcd+tls://` uses TLS, and accepts the same parameters for PEM files as a `rediss://` URL:
`?ssl_ca_certs=...&ssl_certfile=...&ssl_keyfile=...`.
"""

from __future__ import annotations

import ipaddress
import re
import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

from coordq.base import settings
from coordq.base.addresses import PORT_MAX
from coordq.errors import InvalidInput

DEFAULT_PORT: Final = 2379
_TLS_FILES: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
_HIDDEN: Final = "***"
_SCHEME: Final = re.compile(r"etcd(\+tls)?://")
_ADDRESS: Final = re.compile(
    r"(\[[0-9a-f:.]+\]|[a-z0-9_-]{1,63}(?:\.[a-z0-9_-]{1,63})*\.?)(?::([0-9]{1,5}))?"
)
_ADDRESS_FORM: Final = "HOST, HOST:PORT or [IPV6]:PORT, with a port from 1 to 65535"


@dataclass(frozen=True, slots=True)
class StoreURL:
    """A parsed address of a store."""

    addresses: tuple[str, ...]
    """HOST:PORT of each voter; an IPv6 host is in brackets."""
    username: str = ""
    password: str = field(default="", repr=False)
    tls: bool = False
    tls_files: dict[str, str] = field(default_factory=dict, hash=False)

    @property
    def shown(self) -> str:
        """The URL with its password hidden."""
        login = f"{quote(self.username, safe='')}:{_HIDDEN}@" if self.password else ""
        query = f"?{urlencode(self.tls_files, safe='/')}" if self.tls_files else ""
        return f"etcd{'+tls' if self.tls else ''}://{login}{','.join(self.addresses)}{query}"

    def __str__(self) -> str:
        return self.shown

    def with_addresses(self, addresses: Iterable[str]) -> StoreURL:
        """Returns the same URL with other voters."""
        return replace(self, addresses=tuple(addresses))

    def ssl_context(self) -> ssl.SSLContext:
        """Loads the TLS files into a context that verifies servers.

        Raises InvalidInput (invalid-url).
        """
        authority, certificate, key = map(self.tls_files.get, _TLS_FILES)
        parameters = "ssl_ca_certs"
        try:
            context = ssl.create_default_context(cafile=authority)
            if certificate or key:
                parameters = "ssl_certfile and ssl_keyfile"
                # Pass an empty password, so that OpenSSL never prompts on the terminal.
                context.load_cert_chain(certificate or "", key, password="")
        except (OSError, ValueError) as error:
            raise _invalid(f"{parameters} cannot be used: {error}") from None
        return context


def parse_store_url(text: object) -> StoreURL:
    """Parses the URL of a store.

    Raises InvalidInput (invalid-url), which never quotes a possible password.
    """
    if not isinstance(text, str):
        raise _invalid(f"give a string, not {type(text).__name__}")
    scheme = _SCHEME.match(text)
    if scheme is None:
        raise _invalid("start it with etcd:// or etcd+tls://")
    login, _, rest = text[scheme.end() :].rpartition("@")
    hosts, _, query = rest.partition("?")
    username, password = _parse_login(login)
    if password == _HIDDEN:
        password = settings.get("CONSENSUS_PASSWORD") or password
    tls = bool(scheme[1])
    url = StoreURL(_parse_hosts(hosts), username, password, tls, _parse_query(query, tls=tls))
    if url.tls_files:
        # Load the TLS files now, to report a missing file clearly. During a request, the same error
        # would look like an outage.
        url.ssl_context()
    return url


def parse_address(text: str) -> str:
    """Returns HOST:PORT of one voter. Raises InvalidInput (invalid-url)."""
    address = _normalize(text)
    if address is None:
        shown = text.rpartition("@")[2]
        raise InvalidInput(
            f"{shown!r} is not the address of a voter: write only {_ADDRESS_FORM}.",
            code="invalid-url",
        )
    return address


def split_address(address: str) -> tuple[str, int]:
    """Returns the host, without brackets, and the port of a parsed address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def _normalize(text: str) -> str | None:
    match = _ADDRESS.fullmatch(text.strip().lower())
    if match is None:
        return None
    host = match[1]
    port = int(match[2] or DEFAULT_PORT)
    try:
        if host.startswith("["):
            host = f"[{ipaddress.IPv6Address(host[1:-1])}]"
        elif host.replace(".", "").isdigit():
            ipaddress.IPv4Address(host)
    except ValueError:
        return None
    return f"{host}:{port}" if 0 < port <= PORT_MAX else None


def _parse_login(login: str) -> tuple[str, str]:
    if re.search(r"[/?#]", login):
        raise _invalid("in a password or a path, write / ? # @ as %2F %3F %23 %40")
    username, _, password = login.partition(":")
    if login and not (password and username):
        raise _invalid("write its login as USER:PASSWORD@")
    return unquote(username), unquote(password)


def _parse_hosts(hosts: str) -> tuple[str, ...]:
    hosts = hosts.removesuffix("/")
    if not hosts:
        raise _invalid("it names no host; write etcd://a,b,c")
    if "/" in hosts:
        raise _invalid("it takes no path, and its scheme only once; write etcd://a,b,c")
    addresses: list[str] = []
    for position, host in enumerate(hosts.split(","), 1):
        address = _normalize(host)
        if address is None:
            raise _invalid(f"write host number {position} as {_ADDRESS_FORM}")
        if address in addresses:
            raise _invalid(f"it names {address} twice")
        addresses.append(address)
    return tuple(addresses)


def _parse_query(query: str, *, tls: bool) -> dict[str, str]:
    files = dict(parse_qsl(query, keep_blank_values=True))
    for name, path in files.items():
        if name not in _TLS_FILES:
            raise _invalid(f"its only parameters are {', '.join(_TLS_FILES)}")
        if not tls:
            raise _invalid(f"{name} needs the scheme etcd+tls://")
        if not path:
            raise _invalid(f"{name} is empty")
    return files


def _invalid(why: str) -> InvalidInput:
    return InvalidInput(
        f"The address of the consensus store is invalid: {why}.", code="invalid-url"
    )


def configured_consensus_url(url: str | None) -> str | None:
    """Returns `url`, else COORDQ_CONSENSUS, else None. Raises InvalidInput (invalid-url)."""
    chosen = settings.get("CONSENSUS") if url is None else url
    if chosen is not None:
        parse_store_url(chosen)
    return chosen

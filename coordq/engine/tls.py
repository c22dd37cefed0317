"""Builds the SSL context of a connection from the `ssl_` parameters of its URL.

The parameters have the same names as in redis-py. coordq builds the context itself, so that they
work alike with every redis-py version. For example, redis-py 5 does not check the host name, and
its async connections lack several of the parameters.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

_VERIFY_MODES: Final = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


def without_tls_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the connection options without the `ssl_` options, which coordq applies itself."""
    return {name: value for name, value in options.items() if not name.startswith("ssl_")}


def server_name(host: str, options: Mapping[str, Any]) -> str:
    """Returns the host name or IP address that the server's certificate must have.

    This is `host`, unless that is an IP address and `ClusterLocator` has set the internal option
    `ssl_cluster_name`.
    """
    try:
        ip_address(host)
    except ValueError:
        return host
    return str(options.get("ssl_cluster_name", host))


def has_only_host_names(connection: socket.socket) -> bool:
    """Returns whether a connection has verified a certificate that lists no IP address."""
    certificate: Any = connection.getpeercert() if isinstance(connection, ssl.SSLSocket) else None
    if not certificate:
        return False
    return all(kind != "IP Address" for kind, _ in certificate.get("subjectAltName", ()))


def make_context(options: Mapping[str, Any]) -> ssl.SSLContext:
    """Returns the `ssl_context` option if set, or builds a context from the certificate files.

    Raises:
        OSError: If an option cannot be used. The message names it.
    """
    own_context: ssl.SSLContext | None = options.get("ssl_context")
    if own_context is not None:
        return own_context
    context = ssl.create_default_context()
    configure(context, options)
    return context


def configure(context: ssl.SSLContext, options: Mapping[str, Any]) -> None:
    """Applies the `ssl_` options to a context. Raises OSError."""
    verify_mode = _VERIFY_MODES[options.get("ssl_cert_reqs", "required")]
    verifies = verify_mode != ssl.CERT_NONE
    context.check_hostname = verifies and bool(options.get("ssl_check_hostname", True))
    context.verify_mode = verify_mode
    for name in options:
        try:
            _apply(context, name, options)
        except (OSError, ValueError) as error:
            raise OSError(f"{name} cannot be used: {error}") from error


def _apply(context: ssl.SSLContext, name: str, options: Mapping[str, Any]) -> None:
    value = options[name]
    match name:
        case "ssl_ca_certs":
            context.load_verify_locations(cafile=value)
        case "ssl_ca_data":
            context.load_verify_locations(cadata=value)
        case "ssl_ca_path":
            Path(value).stat()  # Raise if the folder is missing, which OpenSSL does not check.
            context.load_verify_locations(capath=value)
        case "ssl_certfile" | "ssl_keyfile":
            context.load_cert_chain(
                options.get("ssl_certfile", ""),
                options.get("ssl_keyfile"),
                # Default to "", because None would make OpenSSL prompt for the password.
                password=options.get("ssl_password", ""),
            )
        case "ssl_ciphers":
            context.set_ciphers(value)
        case "ssl_min_version":
            context.minimum_version = ssl.TLSVersion(int(value))
        case "ssl_include_verify_flags":
            for flag in value:
                context.verify_flags |= flag
        case "ssl_exclude_verify_flags":
            for flag in value:
                context.verify_flags &= ~flag

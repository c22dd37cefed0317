"""Stores an exception as JSON, and rebuilds it. Even the first run gets the rebuilt exception.

Stored data is never trusted: nothing is unpickled or imported, and no constructor of an exception
class is called. The rebuilt error has its original class if the process has already loaded that
class, and otherwise the nearest loaded base class. It has the same message and cause, and those
arguments and attributes that `pack_value` can store.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from types import MemberDescriptorType
from typing import Any, Final
from uuid import UUID

import pydantic_core

from coordq.base.json_fields import read_json
from coordq.work.replay.errors.final_errors import mark_final, mark_replayed
from coordq.work.tasks.stored_error import ORIGIN, error_fields, message_of

VALUE_MAX: Final = 64 * 1024
"""The maximum JSON size of an exception attribute, in bytes. Larger attributes are omitted."""
TEXT_MAX: Final = 16 * 1024
"""The length to which error messages and HTTP response bodies are truncated."""
DEPTH_MAX: Final = 4
"""The maximum depth to which nested exceptions are stored."""
ATTACHMENT: Final = "_coordq_attachment"
"""The name of an exception attribute for integrations.

An integration can put JSON of any size there, which is then stored with the step's error.
"""
_HTTP_CLIENTS: Final = ("httpx", "httpx2", "requests")
_COLLECTIONS: Final[dict[str, Any]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
}
_FROM_TEXT: Final[dict[str, tuple[type, Callable[[str], Any]]]] = {
    "datetime": (datetime, datetime.fromisoformat),
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
    "decimal": (Decimal, Decimal),
    "path": (Path, Path),
    "uuid": (UUID, UUID),
}
"""The types whose values are stored as `str(value)`."""


def dump_exception(error: BaseException, **facts: Any) -> bytes:
    """Serializes an exception as a JSON object for the journal.

    The object contains `facts`, the fields from `error_fields`, and an "exception" field from which
    `load_exception` rebuilds the exception.
    """
    fields = {**facts, **error_fields(error), "exception": _describe(error, DEPTH_MAX)}
    if attachment := vars(error).get(ATTACHMENT):
        fields["exception"]["attachment"] = attachment
    return json.dumps(fields, separators=(",", ":")).encode()


def load_exception(body: bytes) -> Exception:
    """Rebuilds an exception stored by `dump_exception`, and marks it as non-retryable."""
    fields = read_json(body)
    record = fields.pop("exception")
    error = _rebuild(record)
    if "attachment" in record:
        vars(error)[ATTACHMENT] = record["attachment"]
    vars(error)[ORIGIN] = fields
    return mark_final(mark_replayed(error))


# -- Serializing exceptions ------------------------------------------------------------------------


def _describe(error: BaseException, depth: int) -> dict[str, Any]:
    record: dict[str, Any] = {
        "classes": _lineage(type(error)),
        "message": message_of(error)[:TEXT_MAX],
        "args": [],
        "attributes": {},
    }
    if isinstance(error, ExceptionGroup):
        record["title"] = error.message
        record["members"] = [_describe(member, depth - 1) for member in error.exceptions]
        return record
    if isinstance(error, pydantic_core.ValidationError):
        record["title"] = error.title
        errors_max = 100
        record["invalid"] = [
            {
                "type": detail["type"],
                "message": detail["msg"],
                "loc": detail["loc"],
                "input": _try_pack(detail["input"], depth) or _pack_as_text(detail["input"]),
            }
            for detail in error.errors()[:errors_max]
        ]
        return record
    for argument in error.args:
        record["args"].append(_try_pack(argument, depth) or _pack_as_text(argument))
    for name, value in _attributes(error):
        packed = _try_pack(value, depth)
        if packed is not None:
            record["attributes"][name] = packed
    if error.__cause__ is not None and depth > 0:
        record["cause"] = _describe(error.__cause__, depth - 1)
    return record


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _lineage(kind: type) -> list[str]:
    return [_name_of(base) for base in kind.__mro__ if issubclass(base, Exception)]


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    """Yields the attributes of an error, including C-level members such as `OSError.errno`."""
    for name, value in vars(error).items():
        if not name.startswith("_coordq"):
            yield name, value
    for kind in type(error).__mro__:
        for name, member in vars(kind).items():
            if not isinstance(member, MemberDescriptorType) or name.startswith("__"):
                continue
            value = getattr(error, name, None)
            # Skip unset attributes of built-in errors, such as `OSError.filename`. Setting one to
            # None on the rebuilt error would put "None" in its message.
            if value is not None or kind.__module__ != "builtins":
                yield name, value


def _pack_as_text(value: object) -> list[Any]:
    return ["json", message_of(value)[:TEXT_MAX]]


def _try_pack(value: object, depth: int) -> list[Any] | None:
    # Skip a value that cannot be packed, whatever the error. The value can be any object, such as a
    # list that contains itself.
    with suppress(Exception):
        packed = pack_value(value, depth)
        text = json.dumps(packed)
        if len(text) <= VALUE_MAX:
            # Check that the value can be parsed again, and skip it if it is nested too deeply. The
            # 50 extra levels leave room for the records of chained errors, which will enclose the
            # value.
            read_json("[" * 50 + text + "]" * 50)
            return packed
    return None


def pack_value(value: Any, depth: int) -> list[Any]:  # noqa: PLR0911 - one for each type
    """Returns `[type, JSON]` for a value. Raises TypeError if it cannot be stored."""
    if isinstance(value, Enum):
        return ["enum", [_name_of(type(value)), value.name, pack_value(value.value, depth)]]
    if value is None or isinstance(value, str | int | float):
        return ["json", value]
    if isinstance(value, bytes):
        return ["bytes", value.decode("latin-1")]
    if isinstance(value, dict):
        pairs = [[pack_value(key, depth), pack_value(item, depth)] for key, item in value.items()]
        return ["dict", pairs]
    if isinstance(value, timedelta):
        return ["timedelta", value.total_seconds()]
    if isinstance(value, Exception) and depth > 0:
        return ["error", _describe(value, depth - 1)]
    for name, collection in _COLLECTIONS.items():
        if isinstance(value, collection):
            return [name, [pack_value(item, depth) for item in value]]
    for name, (kind, _) in _FROM_TEXT.items():
        if isinstance(value, kind):
            return [name, str(value)]
    return _pack_http(value)


def _pack_http(message: Any) -> list[Any]:
    """Packs a request or a response, without the parts that usually hold credentials."""
    client = type(message).__module__.partition(".")[0]
    if client not in _HTTP_CLIENTS:
        raise TypeError(type(message))
    if type(message).__name__ != "Response":
        scheme, _, address = str(message.url).partition("?")[0].partition("://")
        host, slash, path = address.partition("/")
        url = f"{scheme}://{host.rpartition('@')[2]}{slash}{path}"
        return ["request", {"client": client, "method": message.method, "url": url}]
    # Drop the cookies, which may hold credentials. Drop the encoding header too, since the body is
    # stored decoded. A streamed body that has not been read is stored as empty.
    left_out = {"set-cookie", "content-encoding"}
    headers = {name: text for name, text in message.headers.items() if name.lower() not in left_out}
    body = getattr(message, "_content", None) or b""
    request = vars(message).get("request") or vars(message).get("_request")
    response = {
        "client": client,
        "status": message.status_code,
        "reason": getattr(message, "reason", None),
        "headers": headers,
        "body": body[:TEXT_MAX].decode("latin-1"),
        "request": pack_value(request, 0),
    }
    return ["response", response]


# -- Rebuilding stored exceptions ------------------------------------------------------------------


def _rebuild(record: dict[str, Any]) -> Exception:
    if "invalid" in record:
        details = [
            pydantic_core.InitErrorDetails(
                type=pydantic_core.PydanticCustomError(detail["type"], detail["message"]),
                loc=tuple(detail["loc"]),
                input=unpack_value(*detail["input"]),
            )
            for detail in record["invalid"]
        ]
        return pydantic_core.ValidationError.from_exception_data(record["title"], details)
    for name in record["classes"]:
        kind = loaded_class(name, Exception)
        if kind is not None:
            # Some libraries give a subclass the same name as its base class. Choose the class whose
            # ancestry matches the stored one.
            namesakes = (sub for sub in kind.__subclasses__() if _lineage(sub) == record["classes"])
            kind = next(namesakes, kind)
            # Exceptions are rebuilt without calling their constructors, which a class from a C
            # extension may reject with TypeError. Try its base class in that case.
            with suppress(TypeError):
                return _with_message(kind, record)
    return _with_message(Exception, record)


def loaded_class(name: str, base: type) -> Any:
    """Returns the subclass of `base` with this name, or None if it is not loaded."""
    module_name, _, class_name = name.partition(":")
    # Avoid getattr, which triggers lazy imports in some modules.
    kind = getattr(sys.modules.get(module_name), "__dict__", {}).get(class_name)
    if isinstance(kind, type) and issubclass(kind, base):
        return kind
    # The class is not at the top level of its module, so search all subclasses of `base`. That
    # finds a class that is nested in a class or function. If several have the name, the newest
    # wins.
    pending: list[type] = [base]
    while pending:
        kind = pending.pop()
        if _name_of(kind) == name:
            return kind
        pending += type.__subclasses__(kind)
    return None


def _with_message(kind: type[Exception], record: dict[str, Any]) -> Exception:
    """Rebuilds an exception so that `str(error)` returns the stored message.

    The class's `__str__` may need an attribute that was not stored. If the message comes out
    differently, a subclass that overrides `__str__` is used.
    """
    error = _instantiate(kind, record)
    message = record["message"]
    if message_of(error)[:TEXT_MAX] == message:
        return error
    members = {
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__str__": lambda _: message,
        "__repr__": lambda _: f"{kind.__name__}({message!r})",
    }
    return _instantiate(type(kind.__name__, (kind,), members), record)


def _instantiate(kind: type[Exception], record: dict[str, Any]) -> Exception:
    builtin: Any = kind
    while builtin.__module__ != "builtins":
        builtin = builtin.__base__
    create: Callable[..., Exception] = builtin.__new__
    if "members" in record:
        members = [_rebuild(member) for member in record["members"]]
        return create(kind, record["title"], members)
    error = create(kind)
    BaseException.__init__(error, *[unpack_value(*argument) for argument in record["args"]])
    for name, packed in record["attributes"].items():
        descriptor = getattr(kind, name, None)
        if isinstance(descriptor, MemberDescriptorType):
            with suppress(AttributeError, TypeError):  # the attribute is read-only
                descriptor.__set__(error, unpack_value(*packed))
        else:
            vars(error)[name] = unpack_value(*packed)
    if "cause" in record:
        BaseException.__setattr__(error, "__cause__", _rebuild(record["cause"]))
    return error


def unpack_value(kind: str, stored: Any) -> Any:  # noqa: PLR0911 - one for each type
    """Rebuilds a value from the `[kind, stored]` pair returned by `pack_value`."""
    if kind in _COLLECTIONS:
        return _COLLECTIONS[kind](unpack_value(*item) for item in stored)
    if kind in _FROM_TEXT:
        _, parse = _FROM_TEXT[kind]
        return parse(stored)
    match kind:
        case "enum":
            class_name, member, value = stored
            members = getattr(loaded_class(class_name, Enum), "__members__", {})
            return members.get(member, unpack_value(*value))
        case "bytes":
            return stored.encode("latin-1")
        case "dict":
            return {unpack_value(*key): unpack_value(*item) for key, item in stored}
        case "timedelta":
            return timedelta(seconds=stored)
        case "error":
            return _rebuild(stored)
        case "request" | "response":
            return _unpack_http(kind, stored)
    return stored


def _unpack_http(kind: str, stored: dict[str, Any]) -> Any:
    client = sys.modules.get(stored["client"]) if stored["client"] in _HTTP_CLIENTS else None
    if client is None:
        return None
    if kind == "request":
        return client.Request(stored["method"], stored["url"])
    body = stored["body"].encode("latin-1")
    request = unpack_value(*stored["request"])
    if stored["client"] != "requests":
        headers = {name: text.encode() for name, text in stored["headers"].items()}
        return client.Response(stored["status"], headers=headers, content=body, request=request)
    response = client.Response()
    response.status_code = stored["status"]
    response.headers.update(stored["headers"])
    response.reason = stored["reason"]
    response.encoding = client.utils.get_encoding_from_headers(response.headers)
    response.request = request
    response.url = request.url if request else None
    response._content = body  # noqa: SLF001 - requests has no other way to set it
    return response

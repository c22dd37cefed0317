"""Converts between calls of a handler and JSON objects.

The arguments of a task are a JSON object, keyed by parameter name. The producer binds a call to the
handler's signature, validates it against the type hints and writes it as JSON. The worker validates
that JSON and gets the values that the handler expects.

`bytes` are sent as base64. The values of `*args` are sent as a list, under the name of that
parameter. The context and the dependencies are not arguments, so they are not sent.

A value that would not arrive unchanged is rejected; see `round_trip.py`. Examples are NaN,
infinity, lone surrogates, and non-string dict keys that no type hint can restore.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence, ValuesView
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from coordq.errors import InvalidArguments, InvalidInput, UnrecognizedData, invalid_agent
from coordq.work.handlers.decorated import layers_of, original_of, signature_of, takes_keywords
from coordq.work.handlers.injection import (
    Dependency,
    DependencyGraph,
    HintMissing,
    build_graph,
    find_dependency,
    is_context,
    may_name_provider,
    resolve_hint,
)
from coordq.work.tasks.arguments import BaseHandle
from coordq.work.values.argument_errors import explain_problems, invalid_argument, no_such_parameter
from coordq.work.values.model_values import ModelConverter, has_model_type
from coordq.work.values.payload import WrittenArguments, is_plain_json
from coordq.work.values.round_trip import ValueChanged
from coordq.work.values.secret_arguments import names_in_schema, secret_fields
from coordq.work.values.text_values import (
    TextConverter,
    has_text_type,
    text_type_name,
    translate_lazy_texts,
)
from coordq.work.values.type_codec import (
    ArgumentCodec,
    NotJSONSerializable,
    ResultCodec,
    check_json,
    check_nulls,
    check_result,
    compile_arguments,
    compile_result,
    first_line,
)
from coordq.work.values.value_details import DetailedArguments

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

_EMPTY: Final = inspect.Parameter.empty
_BY_POSITION: Final = inspect.Parameter.POSITIONAL_OR_KEYWORD
_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, _BY_POSITION)
_IF_WRONG: Final = "If the hint is wrong and has to stay, give the task check_hints=False."
_IF_UNCHECKED: Final = (
    "Hints restore bytes, sets, paths and non-string keys only with check_hints=True"
)


@dataclass(frozen=True, slots=True)
class Shape:
    """The parameters of a function, before its type hints are resolved."""

    fn: Callable[..., Any]
    wants_context: bool
    parameters: tuple[inspect.Parameter, ...]
    """Arguments and dependencies, without the context."""
    extra: Any
    """The type hint of **kwargs, or Parameter.empty if the function has no **kwargs."""
    returns: Any
    variadic: str
    """The name of the *args parameter, or "" if there is none."""
    is_decorated: bool


def read_shape(fn: Callable[..., Any], *, task: str) -> Shape:
    """Inspects a handler.

    Raises InvalidInput (invalid-agent) if JSON arguments cannot be passed to it.
    """
    signature = signature_of(fn)
    parameters = list(signature.parameters.values())
    wants_context = False
    if parameters and parameters[0].kind in _POSITIONAL:
        wants_context = is_context(parameters[0].name, parameters[0].annotation)
    if wants_context:
        del parameters[0]
    extra: Any = _EMPTY
    if parameters and parameters[-1].kind is inspect.Parameter.VAR_KEYWORD:
        last = parameters.pop()
        extra = Any if last.annotation is _EMPTY else last.annotation
    for parameter in parameters:
        _check_parameter(parameter, task)
    returns = signature.return_annotation
    starred = (one.name for one in parameters if one.kind is one.VAR_POSITIONAL)
    return Shape(
        fn,
        wants_context,
        tuple(parameters),
        extra,
        returns=Any if returns is _EMPTY else returns,
        variadic=next(starred, ""),
        is_decorated=len(layers_of(fn)) > 1,
    )


def make_caller(shape: Shape) -> Callable[..., Any]:
    """Returns a wrapper that takes arguments by name, and passes them by position where needed.

    Most handlers need no wrapper, and are returned unchanged.
    """
    leading = [parameter for parameter in shape.parameters if parameter.kind in _POSITIONAL]
    has_positional_only = any(one.kind is one.POSITIONAL_ONLY for one in leading)
    if not (shape.variadic or has_positional_only or shape.is_decorated):
        return shape.fn
    has_no_keywords = not takes_keywords(shape.fn)

    def needs_position(parameter: inspect.Parameter) -> bool:
        # Pass required arguments by position, as a normal caller would. A decorator on the handler
        # may rely on that.
        is_required = parameter.default is _EMPTY
        return is_required or has_no_keywords or parameter.kind is parameter.POSITIONAL_ONLY

    def call(*context: Any, **values: Any) -> Any:
        rest = values.pop(shape.variadic, ()) if shape.variadic else ()
        by_position: list[Any] = []
        for index, parameter in enumerate(leading):
            is_followed = any(one.name in values and needs_position(one) for one in leading[index:])
            value = values.get(parameter.name, parameter.default)
            if value is _EMPTY or not (rest or is_followed):
                break
            values.pop(parameter.name, None)
            by_position.append(value)
        return shape.fn(*context, *by_position, *rest, **values)

    return call


def _check_parameter(parameter: inspect.Parameter, task: str) -> None:
    name = parameter.name
    if name in ("self", "cls"):
        why = f"it has a parameter {name!r}: a task is a function, not a method"
    elif is_context(name, parameter.annotation):
        why = f"the context {name!r} must be the first parameter"
    elif type(parameter.default).__module__ in {"pydantic.fields", "pydantic.v1.fields"}:
        why = f"{name!r} has a pydantic Field as its default: write Annotated[..., Field(...)]"
    else:
        return
    raise invalid_agent(f"task {task!r}: {why}.", task=task, parameter=name)


def _restores_values(hint: Any) -> bool:
    """Returns whether a hint is needed to deserialize values, even with `check_hints=False`."""
    return has_text_type(hint) or has_model_type(hint)


def _hint_could_restore(value: object) -> bool:
    """Returns whether a value that was rejected could be sent if its parameter had a type hint.

    This is False for NaN, for example.
    """
    try:
        check_json(value, exact=False)
    except NotJSONSerializable:
        return False
    return True


class Signature:
    """The parameters and the result of a task.

    Hints are resolved at definition, and compiled on first use. A hint that names something not yet
    defined is also resolved on first use. That covers forward references, circular imports and `if
    TYPE_CHECKING:` blocks. Raises InvalidInput (invalid-agent) at definition for parameters that
    cannot be sent, and for dependencies that cannot be provided.

    Args:
        task: The name of the task, for error messages.
        always: Dependencies that are provided even though no parameter asks for them.
        names: Further names that hints may use, besides the function's globals.
        check_hints: With False, each parameter takes any JSON value. A hint then only restores
            models and values that are sent as strings; see `text_values.py` and `model_values.py`.
    """

    def __init__(
        self,
        fn: Callable[..., Any],
        *,
        task: str,
        always: Sequence[Dependency] = (),
        names: Mapping[str, Any] | None = None,
        batched: bool = False,
        check_hints: bool = True,
    ) -> None:
        self.task = task
        self.batched = batched
        """Whether the function takes lists, with one entry for each task: see `batch.py`."""
        self.ignores_extra = False
        """Whether fields without a parameter are ignored, instead of rejected."""
        self.shape = read_shape(fn, task=task)
        self.parameters: dict[str, Any] = {}
        """Hints of the arguments, by name."""
        self.required: frozenset[str] = frozenset()
        self.extra: Any = _EMPTY
        self.returns: Any = Any
        self.dependency_graph = DependencyGraph()
        self._always = tuple(always)
        self._names: dict[str, Any] = {}
        self._positional: tuple[str, ...] = ()
        self._taken_names: tuple[str, ...] = ()
        """The context and dependency parameter names, which must not be sent through **kwargs."""
        self._arguments: ArgumentCodec | None = None
        self._partial: dict[frozenset[str], ArgumentCodec] = {}
        self._result: ResultCodec | None = None
        self._checks_hints = check_hints
        self._restoring_hints: dict[str, Any] = {}
        """With `check_hints=False`, the hints still used to restore non-JSON types."""
        self._converters: dict[str, TextConverter | ModelConverter] = {}
        self._resolved = False
        try:
            self._resolve(names or {}, is_final=False)
        except HintMissing:
            self._names = dict(names or {})

    # -- Resolving the handler's signature ---------------------------------------------------------

    def resolve(self) -> None:
        """Resolves the hints if they are not resolved yet.

        Raises InvalidInput (invalid-agent) if a hint uses an undefined name.
        """
        if self._resolved:
            return
        try:
            self._resolve(self._names, is_final=True)
        except HintMissing as error:
            message = f"task {self.task!r}: a type hint cannot be found: {error}. {_IF_WRONG}"
            raise invalid_agent(message, task=self.task) from error
        self._names = {}

    def prepare(self) -> None:
        """Compiles the hints now, instead of on first use.

        Raises InvalidInput (invalid-agent) for an unusable hint.
        """
        self.resolve()
        for name in self._restoring_hints.keys() - self._converters.keys():
            hint = self._restoring_hints[name]
            # Skip a hint for which no converter can be built. With `check_hints=False`, such a hint
            # must not cause an error.
            with suppress(Exception):
                if has_model_type(hint):
                    self._converters[name] = ModelConverter(self.task, name, hint)
                else:
                    self._converters[name] = TextConverter(hint)
        try:
            self._result = self._result or compile_result(self.task, self.returns, omits_unset=True)
            self._arguments = self._arguments or compile_arguments(
                self.task,
                self.parameters,
                self.required,
                self.extra,
                ignores_extra=self.ignores_extra,
            )
        except InvalidInput as error:
            # `ignores_extra` means that this is a listener. Listeners have no `check_hints` option,
            # so raise the error without the advice to use that option.
            if self.ignores_extra:
                raise
            message = f"{error.message.rstrip('.')}. {_IF_WRONG}"
            raise invalid_agent(message, **error.facts) from error

    def _resolve(self, names: Mapping[str, Any], *, is_final: bool) -> None:
        """Resolves all hints. Raises HintMissing.

        Args:
            is_final: True on the task's first use. False when the task is defined, at which point a
                missing name may still be defined later.
        """
        shape = self.shape
        hints: dict[str, Any] = {}
        dependencies: dict[str, Dependency] = {}
        for parameter in shape.parameters:
            hint = self._hint_of(parameter, names, is_final=is_final)
            if parameter.name == shape.variadic:
                hint = list[hint]  # type: ignore[valid-type]
            dependency = find_dependency(hint, parameter.default)
            if dependency is None:
                hints[parameter.name] = hint
            else:
                dependencies[parameter.name] = dependency
        if self._checks_hints:
            original = original_of(shape.fn)
            self.returns = resolve_hint(shape.returns, original, names, imports=is_final)
            if shape.extra is not _EMPTY:
                self.extra = resolve_hint(shape.extra, original, names, imports=is_final)
        elif shape.extra is not _EMPTY or (shape.is_decorated and not self.batched):
            # Accept any extra argument, since a decorator may have parameters of its own.
            self.extra = Any
        self.dependency_graph = build_graph(
            dependencies, always=self._always, names=names, imports=is_final
        )
        self.parameters = hints
        if self.extra is not _EMPTY:
            self._taken_names = tuple(
                name
                for name, parameter in signature_of(shape.fn).parameters.items()
                if name not in hints and parameter.kind in (*_POSITIONAL, parameter.KEYWORD_ONLY)
            )
        arguments = [parameter for parameter in shape.parameters if parameter.name in hints]
        no_default = (parameter.name for parameter in arguments if parameter.default is _EMPTY)
        self.required = frozenset(no_default) - {shape.variadic}
        self._positional = tuple(
            parameter.name for parameter in arguments if parameter.kind in _POSITIONAL
        )
        if self.batched:
            self._unbatch_hints()
        if not self._checks_hints:
            self._drop_hints()
        self._resolved = True

    def _hint_of(
        self, parameter: inspect.Parameter, names: Mapping[str, Any], *, is_final: bool
    ) -> Any:
        """Returns the resolved hint of a parameter, or Any if the hint does not matter."""
        if parameter.annotation is _EMPTY or isinstance(parameter.default, Dependency):
            return Any
        is_needed = self._checks_hints or may_name_provider(parameter)
        original = original_of(self.shape.fn)
        try:
            hint = resolve_hint(parameter.annotation, original, names, imports=is_final)
        except HintMissing:
            if is_needed or not is_final:
                raise
            return Any
        except InvalidInput:
            if is_needed:
                raise
            return Any
        is_used = is_needed or _restores_values(hint) or find_dependency(hint, parameter.default)
        return hint if is_used else Any

    def _drop_hints(self) -> None:
        """Lets every parameter take any JSON value."""
        hints = self.parameters
        self._restoring_hints = {
            name: hint for name, hint in hints.items() if _restores_values(hint)
        }
        variadic = self.shape.variadic
        self.parameters = {name: list[Any] if name == variadic else Any for name in hints}
        if self.shape.is_decorated and not self.batched:
            # Treat all arguments as optional, since a decorator may supply some of them, such as a
            # database session.
            self.required = frozenset()

    def _unbatch_hints(self) -> None:
        """Replaces a batch function's list hints with the item hints for a single task."""
        from coordq.work.handlers.batch import entry_hint, result_entry_hint

        if not self.parameters or self.extra is not _EMPTY or self.shape.variadic:
            raise invalid_agent(
                f"task {self.task!r}: a batch needs parameters, each with a name.", task=self.task
            )
        self.parameters = {
            name: entry_hint(self.task, name, hint, required=name in self.required)
            for name, hint in self.parameters.items()
        }
        self.returns = result_entry_hint(self.returns)

    # -- Binding arguments when a task is enqueued -------------------------------------------------

    def bind(
        self,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        deferred: Collection[str] = (),
        by_name: bool = False,
    ) -> dict[str, Any]:
        """Converts the arguments of a call to JSON values by parameter name, without defaults.

        Raises InvalidArguments with the details `task`, `parameter` and `problem`.

        Args:
            deferred: Parameters that get their value when the task runs.
            by_name: Whether `kwargs` is a task's argument mapping, as in a flow, rather than Python
                keyword arguments. Such a mapping may contain the list for `*args`.
        """
        codec = self._codec_without(frozenset(deferred)) if deferred else self._codec()
        variadic = self.shape.variadic
        if variadic and variadic in kwargs and not by_name:
            raise self._invalid(variadic, f"it is *{variadic}, so give its values by position")
        named = self._by_name(args, kwargs)
        try:
            return self._write(codec, named)
        except InvalidArguments:
            # Convert Django's lazy translation strings only after a failure, to keep the common
            # path fast.
            translated = translate_lazy_texts(named)
            if translated is named:
                raise
        return self._write(codec, translated)

    def _write(self, codec: ArgumentCodec, named: dict[str, Any]) -> dict[str, Any]:
        originals = {}
        try:
            for name, converter in self._converters.items():
                if name in named:
                    originals[name] = named[name]
                    named[name] = converter.write(named[name])
            values = codec.from_python(named) if codec.simple else named
            # One check of all values is cheaper than one for each, but cannot name a culprit.
            if not (codec.simple and is_plain_json([*values.values()])):
                for name, value in values.items():
                    self._check(name, value, exact=codec.simple)
            written = codec.to_jsonable(values)
            if originals:
                return DetailedArguments(written, originals)
            return WrittenArguments(written) if codec.simple else written
        except InvalidArguments:
            raise
        except ValueChanged as error:
            name = str(error.location[0]) if error.location else self._find_culprit(named)
            raise self._invalid(name, error.problem, path=error.path) from None
        except Exception as error:  # noqa: BLE001 - validators are the user's code
            raise self._convert_error(error) from None

    @property
    def schema(self) -> Any:
        """The pydantic-core schema of the arguments."""
        return self._codec().schema

    @property
    def is_simple(self) -> bool:
        """Whether all argument hints are plain JSON types."""
        return self._codec().simple

    @cached_property
    def secret_names(self) -> frozenset[str]:
        """The parameters, and the fields in them, whose hint is a secret such as `SecretStr`."""
        if not self._codec().simple:
            return names_in_schema(self.schema)
        models = [one for one in self._converters.values() if isinstance(one, ModelConverter)]
        return frozenset(name for model in models for name in model.secret_names)

    @cached_property
    def secret_defaults(self) -> dict[str, Any]:
        """The defaults that are secrets, as in `api_key: str = os.environ["KEY"]`, by parameter."""
        defaults = {parameter.name: parameter.default for parameter in self.shape.parameters}
        return secret_fields(defaults, self.secret_names)

    def _codec(self) -> ArgumentCodec:
        if self._arguments is None:
            self.prepare()
        assert self._arguments is not None
        return self._arguments

    def _codec_without(self, deferred: frozenset[str]) -> ArgumentCodec:
        """Returns the codec for the parameters other than `deferred`, which are filled in later.

        Raises InvalidArguments for an unknown parameter.
        """
        full_codec = self._codec()
        for name in deferred:
            if name not in self.parameters and self._is_declared(name):
                raise self._invalid(name, "it is provided by the worker and cannot be sent")
            if name not in self.parameters and self.extra is _EMPTY:
                raise self._invalid(name, no_such_parameter(self.parameters))
        # `deferred` names the arguments that are supplied later. If all of them are optional, the
        # codec for the full signature already accepts a call without them, so reuse that codec.
        if not deferred & self.required:
            return full_codec
        if deferred not in self._partial:
            hints = {name: hint for name, hint in self.parameters.items() if name not in deferred}
            self._partial[deferred] = compile_arguments(
                self.task, hints, self.required - deferred, self.extra
            )
        return self._partial[deferred]

    def _by_name(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        rest = args[len(self._positional) :]
        if rest and not self.shape.variadic:
            raise self._invalid(
                "", f"it takes {len(self._positional)} by position, but {len(args)} were given"
            )
        named = dict(zip(self._positional, args, strict=False))
        if rest:
            named[self.shape.variadic] = list(rest)
        for name, value in kwargs.items():
            if name in named:
                raise self._invalid(name, "it is given twice, by position and by name")
            named[name] = value
        for name, value in named.items():
            if name not in self.parameters and self._is_declared(name):
                raise self._invalid(name, "it is provided by the worker and cannot be sent")
            # Reject form data, such as Django's `request.POST`, if a key has several values. Form
            # data is recognized by its `getlist` method.
            getlist = getattr(value, "getlist", None)
            if getlist and isinstance(value, Mapping) and any(getlist(key)[1:] for key in value):
                raise self._invalid(name, "a key has several values: convert it to a dict of lists")
        return named

    def _is_declared(self, name: str) -> bool:
        """Returns whether the function has this parameter, as an argument or as a dependency."""
        return any(parameter.name == name for parameter in self.shape.parameters)

    def _check(self, name: str, value: object, *, exact: bool) -> None:
        try:
            check_json(value, exact=exact)
        except NotJSONSerializable as error:
            problem = str(error)
            if kind := text_type_name(error.kind):
                problem = (
                    f"a {kind} is sent as a string, and only a hint can restore it: name {kind}"
                    f" in the hint of a parameter {name!r}, or pass a string"
                )
            elif not self._checks_hints and _hint_could_restore(value):
                problem += f". {_IF_UNCHECKED}"
            raise self._invalid(name, problem) from None

    def _find_culprit(self, values: Mapping[str, Any]) -> str:
        """Returns the name of the first argument that cannot be serialized."""
        for name, value in values.items():
            try:
                self._codec_without(self.required - {name}).to_jsonable({name: value})
            except Exception:  # noqa: BLE001 - any failure names the culprit
                return name
        return ""

    # -- Parsing arguments in the worker -----------------------------------------------------------

    def bind_json(self, args: bytes) -> dict[str, Any]:
        """Validates the arguments of a task.

        Takes a few microseconds at most for common signatures.

        Raises InvalidArguments with details that name the task, the parameter and the problem.
        """
        codec = self._arguments or self._codec()
        try:
            arguments = codec.from_json(args)
            if self._converters:
                for name in self._converters.keys() & arguments.keys():
                    arguments[name] = self._converters[name].read(arguments[name])
        except Exception as error:  # noqa: BLE001 - validators are the user's code
            raise self._convert_error(error) from None
        for name in self._taken_names:
            if name in arguments:
                raise self._invalid(name, "it is provided by the worker and cannot be sent")
        return arguments

    def errors_in(self, args: bytes) -> list[ErrorDetails]:
        """Returns all validation errors in a task's arguments.

        Unexpected exceptions from custom validators propagate.
        """
        from pydantic_core import ValidationError

        try:
            self._codec().from_json(args)
        except ValidationError as error:
            return error.errors()
        return []

    def dump_result(self, value: Any) -> bytes:
        """Serializes a result to JSON according to the return annotation.

        Raises InvalidInput (result-not-json).
        """
        if self._result is None:
            self.prepare()
        assert self._result is not None
        try:
            body = self._result.dump(value)
            check_result(body)
            check_nulls(value, body)
        except Exception as error:
            fault = "cannot be read back" if isinstance(error, ValueChanged) else "is not JSON"
            why = "an `await` is missing" if inspect.isawaitable(value) else first_line(error)
            if _is_or_has_handle(value):
                why = "return the `.id` of a handle instead of the handle"
            if "final_output" in dir(value):  # a run result from the OpenAI Agents SDK
                why = "return its `.final_output` instead"
            raise InvalidInput(
                f"task {self.task!r} returned a {type(value).__name__} that {fault}: {why}.",
                code="result-not-json",
                task=self.task,
            ) from error
        return body

    def load_result(self, value: Any) -> Any:
        """Converts a result from JSON to the type of the return annotation, for the producer.

        Raises UnrecognizedData if the value does not match, as when another code version ran the
        task.
        """
        if self._result is None:
            self.prepare()
        assert self._result is not None
        try:
            return self._result.load(value)
        except Exception as error:
            raise UnrecognizedData(
                f"the result of task {self.task!r} does not match its return annotation"
                f" {self.returns}: {first_line(error)}.",
                task=self.task,
            ) from error

    # -- Reporting invalid arguments ---------------------------------------------------------------

    def _convert_error(self, error: Exception) -> InvalidArguments:
        get_details = getattr(error, "errors", None)
        if get_details is None:
            invalid = self._invalid("", f"they cannot be checked: {first_line(error)}")
            facts = {**invalid.facts, "validator_crashed": True}
            return InvalidArguments(invalid.message, code=invalid.code, **facts)
        problems: list[ErrorDetails] = get_details(include_url=False, include_context=False)
        return explain_problems(self.task, self.parameters, problems, self.secret_names)

    def _invalid(self, name: str, problem: str, *, path: str = "") -> InvalidArguments:
        return invalid_argument(self.task, name, problem, path=path)


def _is_or_has_handle(value: object) -> bool:
    """Returns whether a result is what `delay` returns, or a collection of such handles."""
    inner = value.values() if isinstance(value, dict) else value
    parts = inner if isinstance(inner, list | tuple | ValuesView) else [value]
    return any(isinstance(part, BaseHandle) for part in parts)

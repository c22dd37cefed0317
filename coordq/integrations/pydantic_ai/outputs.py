"""Stores the return value of a Pydantic AI output function, and restores it with its type.

The step's result is `{"value": ...}`. If the value is not plain JSON, there is also a `"type"`
field. If the function asked the model for another answer, the result is `{"retry": message}`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from pydantic import ValidationError
from pydantic_ai import ModelRetry, RunContext
from pydantic_ai.exceptions import ToolRetryError
from pydantic_ai.output import OutputContext

from coordq.base.json_fields import read_json
from coordq.errors import InvalidInput
from coordq.integrations.agent_core.step_summaries import note_result
from coordq.integrations.pydantic_ai.private_names import find_outputs
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.steps.step_results import codec_of
from coordq.work.values import type_codec
from coordq.work.values.value_details import RESULT, restore_one, result_fields


class OutputFunction:
    """The output function that Pydantic AI is about to call.

    If the agent's output type is a union, this holds all the functions that may be called.
    """

    def __init__(self, run: RunContext[Any], output: OutputContext) -> None:
        self.name = output.function_name or "output"
        self.functions, input_types = find_outputs(run, output)
        self._input_types = [output.output_type, *input_types]
        self.exists = output.has_function or bool(self.functions)

    async def call(self, process: Callable[[], Awaitable[Any]]) -> dict[str, Any]:
        """Runs the agent's output function, and returns its result in the form for storing."""
        try:
            value = await process()
        except (ModelRetry, ToolRetryError) as retry:
            note_result(str(retry), is_error=True)
            return {"retry": str(retry)}
        except ValidationError as error:
            mark_final(error)  # Pydantic AI shows the error to the model, so do not retry.
            raise
        note_result(value)
        return self._dump(value)

    def load(self, stored: Any) -> Any:
        """Restores a result stored by `call`. If a ModelRetry was stored, raises it again."""
        if "retry" in stored:
            raise ModelRetry(stored["retry"])
        if "type" not in stored:
            return stored["value"]
        try:
            value = self._codecs()[stored["type"]].load(stored["value"])
        except (KeyError, ValueError) as error:
            raise self._not_json("Its type has changed while the task was in flight") from error
        return restore_one(RESULT, value, stored.get("details", ""))

    def _dump(self, value: Any) -> dict[str, Any]:
        for name, codec in self._codecs().items():
            with suppress(TypeError, ValueError):
                plain = read_json(codec.dump(value))
                if codec.load(plain) == value:
                    return {"type": name, "value": plain, **result_fields(value)}
        try:
            type_codec.check_json(value, exact=True)
        except (TypeError, ValueError) as error:
            advice = "Return JSON or a type that pydantic can read, and add a return annotation"
            raise self._not_json(advice) from error
        return {"value": value}

    def _codecs(self) -> dict[str, type_codec.ResultCodec]:
        """Returns a codec for each possible result type, keyed by the name stored with a result."""
        codecs = {}
        for function in self.functions:
            if codec := codec_of(function):
                codecs[f"result of {getattr(function, '__name__', '')}"] = codec
        # Also add codecs for the types that the model outputs, because such a value can itself be
        # the result. That happens if an output function returns its argument unchanged, or if a
        # member of a union type has no output function.
        for hint in filter(None, self._input_types):
            if not type_codec.simple_schema(hint) and type_codec.is_usable(hint):
                codecs[getattr(hint, "__name__", "")] = type_codec.compile_result(self.name, hint)
        return codecs

    def _not_json(self, advice: str) -> InvalidInput:
        message = f"The result of the output function {self.name!r} cannot be stored and read back."
        return InvalidInput(f"{message} {advice}.", code="result-not-json")

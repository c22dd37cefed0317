"""Runs the calls of a chat model as steps."""

from __future__ import annotations

from contextlib import aclosing, closing
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from langchain_core.exceptions import ModelError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import (
    BaseMessage,
    ToolMessage,
    convert_to_messages,
    message_chunk_to_message,
)
from langchain_core.runnables import RunnableBinding, ensure_config
from langgraph.constants import TAG_NOSTREAM

from coordq.errors import BudgetExceeded
from coordq.integrations import agent_steps
from coordq.integrations.agent_events import emit_tool_call, emit_tool_result
from coordq.integrations.agent_steps import ModelOptions, unsupported
from coordq.integrations.bridge import call_blocking
from coordq.integrations.langchain.graph_run import current_run, task_context
from coordq.integrations.langchain.stored_values import StoredValues
from coordq.work.handlers.replay.errors.final_errors import mark_final

_OPTIONS: Final = "_coordq_options"
_MAX_TOKENS: Final = ("max_tokens", "max_completion_tokens", "max_output_tokens")
_OUTPUT_SCHEMAS: Final = ("ls_structured_output_format", "response_format", "response_json_schema")
_ANSWERS: Final = StoredValues("the model")


def in_steps(model: Any, options: ModelOptions) -> Any:
    """Returns a copy of a model whose `invoke` and `ainvoke` are steps inside tasks."""
    if isinstance(model, RunnableBinding):
        return model.model_copy(update={"bound": in_steps(model.bound, options)})
    if not isinstance(model, BaseChatModel):
        advice = (
            "Wrap the chat model itself, before with_structured_output or with_fallbacks. To "
            "choose a model during the run, use middleware, or create and wrap it in the node"
        )
        raise unsupported(f"The model {type(model).__name__}", advice)
    if _OPTIONS in vars(model):
        return model
    copy = model.model_copy()
    copy.__class__ = _subclass(type(model))
    vars(copy)[_OPTIONS] = options
    return copy


@cache
def _subclass(base: Any) -> Any:
    """Returns a subclass of a chat model class whose `invoke` and `ainvoke` are steps.

    A wrapper would not work, since LangChain inspects a model's class and attributes.
    """

    class ModelInSteps(base):  # type: ignore[misc]
        def invoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002
            if (ctx := task_context(blocking=True)) is None:
                return super().invoke(input, config, **kwargs)
            return call_blocking(_ModelCall(ctx, self, input, config, kwargs, blocking=True).run)

        async def ainvoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:  # noqa: A002
            if (ctx := task_context(blocking=False)) is None:
                return await super().ainvoke(input, config, **kwargs)
            return await _ModelCall(ctx, self, input, config, kwargs, blocking=False).run()

    return ModelInSteps


async def emit_results(ctx: Any, messages: Any) -> None:
    """Emits the tool results in these messages that have not been emitted yet."""
    for call_id, content in _new_results(messages).items():
        await emit_tool_result(ctx, call_id, content)


def _new_results(messages: Any) -> dict[str, Any]:
    if not isinstance(messages, list):
        return {}
    open_calls = current_run().open_tool_calls
    results = [one for one in messages if isinstance(one, ToolMessage)]
    return {one.tool_call_id: one.content for one in results if one.tool_call_id in open_calls}


@dataclass(eq=False)
class _ModelCall:
    ctx: Any
    model: Any
    messages: Any
    config: Any
    settings: dict[str, Any]
    blocking: bool

    @property
    def _options(self) -> ModelOptions:
        options: ModelOptions = vars(self.model)[_OPTIONS]
        return options

    async def run(self) -> Any:
        run = current_run()
        run.emits_events |= self._options.events
        if stored := run.repeated_answer():
            return _ANSWERS.load(stored)
        limits = self._options.limits
        run.has_limits |= bool(limits)
        estimate = self._estimate() if limits else 0
        try:
            with run.new_key() as key:
                stored = await agent_steps.model_step(
                    self.ctx.step, key, self._attempt, limits=limits, estimate=estimate
                )
        except BudgetExceeded as error:
            run.fatal_error = error
            raise
        run.record_answer(stored)
        run.last_model_key = key
        answer = _ANSWERS.load(stored)
        # Track which tool calls still lack a result. Do this outside the step, because a replay
        # skips the step but must still update the set.
        if self._emits_events():
            run.open_tool_calls.difference_update(_new_results(self._prompt()))
            run.open_tool_calls.update(call["id"] for call in answer.tool_calls)
        return answer

    def _estimate(self) -> int:
        messages = self.messages if isinstance(self.messages, list) else [self.messages]
        settings = vars(self.model) | self.settings
        max_tokens = next(filter(None, map(settings.get, _MAX_TOKENS)), None)
        return agent_steps.estimate_tokens([*map(_sent_part, messages), self.settings], max_tokens)

    async def _attempt(self) -> Any:
        emits_events = self._emits_events()
        if emits_events:
            await emit_results(self.ctx, self._prompt())
        try:
            answer = await agent_steps.ask_provider(self._ask())
        except ModelError as error:
            if not error.is_retryable:
                mark_final(error)
            raise
        tokens = (answer.usage_metadata or {}).get("total_tokens", 0)
        name = answer.response_metadata.get("model_name")
        self._options.spend(answer, model=name, tokens=tokens)
        for call in answer.tool_calls if emits_events else ():
            await emit_tool_call(self.ctx, call["id"], call["name"], call["args"])
        return _ANSWERS.dump(answer)

    def _emits_events(self) -> bool:
        return self._options.events and self._is_user_facing()

    def _prompt(self) -> list[BaseMessage]:
        # `convert_to_messages` accepts messages, dictionaries and the output of a prompt template.
        return [] if isinstance(self.messages, str) else convert_to_messages(self.messages)

    async def _ask(self) -> Any:
        model = _for_one_request(self.model)
        if self._options.emit and self._is_user_facing():
            return await self._stream(model)
        if self.blocking:
            return model.invoke(self.messages, self.config, **self.settings)
        return await model.ainvoke(self.messages, self.config, **self.settings)

    def _is_user_facing(self) -> bool:
        """Returns whether the model's answer should be streamed to the task's output.

        It is not streamed inside tools and sub-agents, for structured output, or for calls with
        TAG_NOSTREAM.
        """
        if current_run().is_delegated() or any(map(self.settings.get, _OUTPUT_SCHEMAS)):
            return False
        config = ensure_config(self.config)
        # Collect tags from the model, this call's callbacks and the graph node's callbacks. The
        # node's callbacks matter because PIIMiddleware tags them to turn streaming off. They are
        # read separately, because `config` lacks them if the call passes its own callbacks.
        holders = self.model, config.get("callbacks"), ensure_config().get("callbacks")
        tags = [tag for holder in holders for tag in getattr(holder, "tags", None) or ()]
        return TAG_NOSTREAM not in [*config["tags"], *tags]

    async def _stream(self, model: Any) -> Any:
        chunks = []

        async def add(chunk: Any) -> None:
            chunks.append(chunk)
            if chunk.text:
                await self.ctx.emit(str(chunk.text))

        if self.blocking:
            with closing(model.stream(self.messages, self.config, **self.settings)) as stream:
                for chunk in stream:
                    await add(chunk)
        else:
            stream = model.astream(self.messages, self.config, **self.settings)
            async with aclosing(stream):
                async for chunk in stream:
                    await add(chunk)
        # There may be only one chunk: a model that cannot stream yields its whole message at once.
        first, *others = chunks
        return message_chunk_to_message(first + others if others else first)


def _sent_part(message: object) -> object:
    """Returns the parts of a message that the provider receives, without metadata or artifacts."""
    if isinstance(message, BaseMessage):
        return message.type, message.content, getattr(message, "tool_calls", None)
    return message


def _for_one_request(durable: Any) -> Any:
    """Returns a copy of the model without the step wrapper, for making the actual request.

    Unless the user has configured otherwise, the copy reports token usage and does not retry.
    """
    model = durable.model_copy()
    model.__class__ = type(durable).__base__
    # Ask for token counts in streamed answers. By default, ChatOpenAI does not do so for servers
    # other than OpenAI's.
    if getattr(model, "stream_usage", False) is None:
        model.stream_usage = True
    # Make ChatOpenAI check that a stream has finished. With third-party servers, it would otherwise
    # accept a truncated stream as a complete answer.
    if hasattr(model, "root_client") and getattr(model, "require_finish_signal", False) is None:
        model.require_finish_signal = True
    if hasattr(model, "max_retries") and "max_retries" not in model.model_fields_set:
        model.max_retries = 0
        # langchain-openai has already created its SDK clients with the old `max_retries`. Replace
        # them with clients that do not retry.
        for name in ("client", "async_client"):
            if root := getattr(model, f"root_{name}", None):
                without_retries = root.with_options(max_retries=0)
                setattr(model, f"root_{name}", without_retries)
                setattr(model, name, without_retries.chat.completions)
    return model

"""Runs the calls of a chat model as steps."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import aclosing, closing
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from langchain_core.exceptions import IncompleteStreamError, ModelError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    ToolMessage,
    convert_to_messages,
    message_chunk_to_message,
)
from langchain_core.runnables import ensure_config
from langgraph.constants import TAG_NOSTREAM

from coordq.errors import BudgetExceeded
from coordq.integrations.agent_core import agent_steps, finish_reasons, provider_errors
from coordq.integrations.agent_core.agent_events import emit_tool_call, emit_tool_result
from coordq.integrations.agent_core.bridge import interruptible
from coordq.integrations.agent_core.step_summaries import note_answer, with_summary
from coordq.integrations.agent_core.stored_values import TypedValues
from coordq.integrations.langchain.graph_run import GraphCaller, GraphRun, without_message_ids
from coordq.integrations.langchain.recording import note_tool_calls
from coordq.work.journal.model import Entry
from coordq.work.journal.summary import StepSummary
from coordq.work.replay.errors.final_errors import mark_final

_MODEL: Final = "model"
_OUTPUT_SCHEMAS: Final = ("ls_structured_output_format", "response_format", "response_json_schema")
_FINISH_FIELDS: Final = (
    "finish_reason",
    "stop_reason",
    "stopReason",
    "done_reason",
    "normalized_finish_reason",
)
_SEND_FINISH_REASON: Final = ("langchain_openai", "langchain_anthropic", "langchain_google_genai")
"""The packages whose streams must say why they have ended. That of Bedrock checks it by itself."""
_ANSWERS: Final = TypedValues("the model")


async def emit_results(run: GraphRun, ctx: Any, messages: Any) -> None:
    """Emits the tool results in these messages that have not been emitted yet."""
    for call_id, content in _new_results(run, messages).items():
        await emit_tool_result(ctx, call_id, content)


def _new_results(run: GraphRun, messages: Any) -> dict[str, Any]:
    results = [one for one in messages if isinstance(one, ToolMessage)]
    open_calls = run.open_tool_calls
    return {one.tool_call_id: one.content for one in results if one.tool_call_id in open_calls}


@dataclass(eq=False, repr=False)  # No repr, because the model may hold secrets.
class ChatRequest:
    """The arguments of a chat model's call. `settings` are the keywords, such as the tools."""

    model: BaseChatModel
    messages: Any
    config: Any
    settings: dict[str, Any]

    @property
    def model_name(self) -> str:
        """The name under which the model is asked."""
        return str(getattr(self.model, "model_name", None) or getattr(self.model, "model", ""))

    def estimate(self) -> int:
        """Estimates the tokens of the request and its answer."""
        max_tokens = agent_steps.max_tokens_in(vars(self.model) | self.settings)
        return agent_steps.estimate_tokens(self._sent(), max_tokens)

    def usage_of(self, answer: AIMessage) -> tuple[AIMessage, int, str]:
        """Returns the answer with its usage, which may be estimated, its tokens and its model."""
        name = answer.response_metadata.get("model_name") or self.model_name
        tokens = answer.usage_metadata["total_tokens"] if answer.usage_metadata else 0
        if not tokens:
            content = [answer.content, answer.tool_calls]
            sent, answered = agent_steps.estimate_usage(name, self._sent(), content)
            tokens = sent + answered
            usage = {"input_tokens": sent, "output_tokens": answered, "total_tokens": tokens}
            answer = answer.model_copy(update={"usage_metadata": usage})
        return answer, tokens, name

    def _sent(self) -> object:
        return [without_message_ids(self._prompt()), self.settings]

    def _prompt(self) -> list[BaseMessage]:
        # `convert_to_messages` accepts messages, dictionaries and the output of a prompt template.
        is_text = isinstance(self.messages, str)
        return convert_to_messages([self.messages] if is_text else self.messages)


@dataclass(eq=False, repr=False)
class ModelCall(ChatRequest):
    """One call of a chat model in a task."""

    caller: GraphCaller
    ctx: Any
    is_blocking: bool

    async def run(self) -> AIMessage:
        """Returns the model's answer, or the answer that an earlier attempt has stored."""
        caller, run = self.caller, self.caller.run
        fields = vars(self.model).items()
        choices = {name: value for name, value in fields if isinstance(value, str | int | float)}
        request = type(self.model).__name__, choices, self._prompt(), self.settings
        try:
            async with caller.new_key(self.ctx, _MODEL, request, self._was_acted_on) as key:
                stored = await caller.step(key, partial(self._step, key))
        except BudgetExceeded as error:
            run.fatal_error = error
            raise
        outer = run.durable_run.enclosing
        run.last_model_id = f"{outer.id}/{key}" if outer else key
        answer: AIMessage = _ANSWERS.load(stored)
        if self._emits_events():
            opened = [str(call["id"]) for call in answer.tool_calls]
            note_tool_calls(caller, opened, list(_new_results(run, self._prompt())))
        return answer

    def _was_acted_on(self, answer: Entry) -> bool:
        """Returns whether the node has asked a person or called a tool since it got this answer.

        The node then keeps the answer even if its prompt has changed, for example with the time.
        Otherwise the model is asked again, since the new prompt may be about something else.
        """
        calls = self.caller.stored_calls.items()
        others = (entry for key, entry in calls if not key.startswith(f"{_MODEL}["))
        return any(entry.number > answer.number for entry in others)

    async def _step(self, key: str) -> Any:
        limits = self.caller.options.limits
        estimate = self.estimate() if limits else 0
        step = with_summary(self.ctx.step, StepSummary("model", self.model_name, self.caller.node))
        with self.caller.run.as_framework_call(is_model=True):
            return await agent_steps.model_step(
                step, key, self._attempt, limits=limits, estimate=estimate
            )

    async def _attempt(self) -> Any:
        emits_events = self._emits_events()
        if emits_events:
            await emit_results(self.caller.run, self.ctx, self._prompt())
        try:
            answer = await provider_errors.ask_provider(self._ask())
        except ModelError as error:
            if not error.is_retryable:
                mark_final(error)
            if not (answer := self._whole_answer_in(error)):
                raise
        self._spend(answer)
        finish_reasons.check_ending(
            *map(answer.response_metadata.get, _FINISH_FIELDS),
            has_text=bool(answer.text),
            # LangChain completes half a JSON text, so the arguments of such a call look valid.
            has_calls=bool(answer.tool_calls or answer.invalid_tool_calls),
            cut_off=ValueError,
        )
        for call in answer.tool_calls if emits_events else ():
            await emit_tool_call(self.ctx, call["id"], call["name"], call["args"])
        return _ANSWERS.dump(answer)

    def _whole_answer_in(self, error: ModelError) -> Any:
        """Returns the answer of a stream that has no finish reason, if it is complete anyway."""
        if not isinstance(error, IncompleteStreamError) or self.model.require_finish_signal:
            return None
        answer: Any = error.raw_message
        # OpenAI's API sends the usage last. Gemini answers a blocked prompt with feedback only.
        has_last_chunk = answer and hasattr(self.model, "root_client") and answer.usage_metadata
        if has_last_chunk or (answer and "prompt_feedback" in answer.response_metadata):
            return message_chunk_to_message(answer)
        return None

    def _spend(self, answer: AIMessage) -> None:
        answer, tokens, name = self.usage_of(answer)
        note_answer(name, str(answer.text), [call["name"] for call in answer.tool_calls], tokens)
        self.caller.options.spend(answer, tokens, name)

    def _emits_events(self) -> bool:
        return self.caller.options.events and self._is_user_facing()

    async def _ask(self) -> Any:
        # Call the base class, since the model's own method has already prepared the arguments.
        request = _for_one_request(self.model), self.messages, self.config
        wants_stream = self.caller.options.emit is not False and self._is_user_facing()
        if wants_stream and not self.model.cache:  # LangChain skips a model's cache for streams.
            return await self._stream(*request)
        if self.is_blocking:
            (answer,) = interruptible(self.ctx, self._invoke_lazily(*request))
            return answer
        return await BaseChatModel.ainvoke(*request, **self.settings)

    def _invoke_lazily(self, *request: Any) -> Generator[AIMessage]:
        yield BaseChatModel.invoke(*request, **self.settings)

    def _is_user_facing(self) -> bool:
        """Returns whether the model's answer should be streamed to the task's output.

        It is not streamed inside tools and sub-agents, for structured output, or for calls with
        TAG_NOSTREAM.
        """
        if self.caller.is_delegated or any(map(self.settings.get, _OUTPUT_SCHEMAS)):
            return False
        config = ensure_config(self.config)
        # Collect tags from the model, this call's callbacks and the graph node's callbacks. The
        # node's callbacks matter because PIIMiddleware tags them to turn streaming off. They are
        # read separately, because `config` lacks them if the call passes its own callbacks.
        holders = self.model, config.get("callbacks"), ensure_config().get("callbacks")
        tags = [tag for holder in holders for tag in getattr(holder, "tags", None) or ()]
        return TAG_NOSTREAM not in [*config["tags"], *tags]

    async def _stream(self, *request: Any) -> Any:
        chunks = []

        async def add(chunk: Any) -> None:
            chunks.append(chunk)
            if chunk.text:
                await self.ctx.emit(str(chunk.text))

        if self.is_blocking:
            stream: Any = BaseChatModel.stream(*request, **self.settings)
            with closing(interruptible(self.ctx, stream)) as stream:
                for chunk in stream:
                    await add(chunk)
        else:
            stream = BaseChatModel.astream(*request, **self.settings)
            async with aclosing(stream):
                async for chunk in stream:
                    await add(chunk)
        # There may be only one chunk: a model that cannot stream yields its whole message at once.
        first, *others = chunks
        return message_chunk_to_message(first + others if others else first)


def _for_one_request(model: Any) -> Any:
    """Returns a model that reports its token usage and does not retry, unless the user says so."""
    changes: dict[str, Any] = {}
    # Ask for token counts in streamed answers. By default, ChatOpenAI does not do so for servers
    # other than OpenAI's.
    if getattr(model, "stream_usage", False) is None:
        changes["stream_usage"] = True
    # Make the model check that a stream has finished. With third-party servers, it would otherwise
    # accept a truncated stream as a complete answer.
    packages = {kind.__module__.partition(".")[0] for kind in type(model).__mro__}
    if model.require_finish_signal is None and not packages.isdisjoint(_SEND_FINISH_REASON):
        changes["require_finish_signal"] = True
    if "langchain_aws" in packages:
        provider_errors.stop_boto_retries(getattr(model, "client", None))
    if hasattr(model, "max_retries") and "max_retries" not in model.model_fields_set:
        changes["max_retries"] = 0
        # langchain-openai has already created its SDK clients with the old `max_retries`. Replace
        # them with clients that do not retry.
        for name in ("client", "async_client"):
            if root := getattr(model, f"root_{name}", None):
                without_retries = root.with_options(max_retries=0)
                changes[f"root_{name}"] = without_retries
                changes[name] = without_retries.chat.completions
    return model.model_copy(update=changes) if changes else model

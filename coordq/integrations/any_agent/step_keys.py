"""Chooses the step keys of model requests and tool calls, so that a replay finds their outcomes.

A framework may make its calls in any thread and in any order, so a key is a hash of the content:

- `model gpt-5[<conversation>.<request>]` is a request to a model.
- `refund[<arguments>]` is a call of a tool, and `start refund[<arguments>]` records its start.

Equal calls get a number, as in `refund[<arguments>] 2`. Two requests are *twins* if they have the
same conversation and run at the same time.
"""

from __future__ import annotations

import math
import re
import threading
from collections import Counter, defaultdict
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import read_json
from coordq.integrations.agent_core.agent_steps import numbered_key, unsupported
from coordq.integrations.any_agent.formats import ModelRequest
from coordq.work.handlers.context import Context
from coordq.work.journal.model import STEP, SUCCEEDED, Entry
from coordq.work.journal.timeline import START
from coordq.work.replay.current import refuse_agent
from coordq.work.replay.identity import running_task
from coordq.work.replay.sections import enclosing_ids
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.replay.steps.steps import StepCall
from coordq.work.tasks.model import step_name
from coordq.work.values.blob_reference import MARK

AGENT_KEY: Final = re.compile(r"\[\w{16}[].]")
"""Matches a part of each key that this module chooses."""
_NAME_MAX: Final = 100
"""The length to which a name is cut, so that its key needs no shortening."""
_MODEL_KEY: Final = re.compile(r"model .*\[(\w{16})\.\w{8}\]( \d+)?")
_START_KEY: Final = re.compile(rf"{START}.*\[\w{{16}}\]( \d+)?")
_LONE_REQUESTS: Final = 2
"""After this many requests in a row without an overlap, agents no longer count as parallel."""
_lock: Final = threading.RLock()


class ToolInputs(NamedTuple):
    """What the result of a tool call may depend on."""

    data: dict[str, Any]
    """The arguments that may have come from the model."""
    origin: tuple[str, ...]
    """Names that tell tools with the same name apart, such as that of an MCP server."""
    objects: tuple[object, ...]
    """The function and its other arguments, such as `self`. A key cannot express these."""
    contexts: tuple[object, ...] = ()
    """A framework's context objects, which are often new for each call."""


class _ToolCallRecord(NamedTuple):
    inputs: ToolInputs
    caller: object
    requests: int
    """The number of requests that had started before the call."""


class _StoredAnswer(NamedTuple):
    key: str
    number: int
    had_twin: bool


def step_keys(ctx: Context[Any]) -> StepKeys:
    """Returns the keys of the handler, or of the step or section inside which the caller runs."""
    run = ctx._run or ctx._durable_run("step")  # noqa: SLF001 - internal API
    outer = run.enclosing
    with _lock:
        if run.agent_keys is None:
            run.agent_keys = defaultdict(StepKeys)
            for entry in list(run.journal.outcomes.values()):
                if entry.kind == STEP:
                    is_required = entry.call not in run.journal.passed_over
                    *_, outer_id = "", *enclosing_ids(entry)
                    run.agent_keys[outer_id].add_stored(entry, outer_id, is_required=is_required)
        keys: StepKeys = run.agent_keys[outer.id if outer else ""]
    keys.skipped_until = run.skipped_until()
    return keys


def is_begun_by_0_5(ctx: Context[Any]) -> bool:
    """Returns whether release 0.5.0 or an older one has stored the task's first calls."""
    run = ctx._run or ctx._durable_run("step")  # noqa: SLF001 - internal API
    return not run.journal.tracks_sends


class StepKeys:
    """The calls that agents make in one handler or inside one step. Any thread may use it."""

    def __init__(self) -> None:
        self.skipped_until = 0
        """The number of the last journal entry that a checkpoint lets the handler skip."""
        self.requests = 0
        """The number of requests so far, apart from those without a conversation."""
        self._counts: Counter[str] = Counter()
        self._numbers: dict[str, int] = {}
        """The position in the journal of each step that earlier runs have stored."""
        self._answers: dict[str, list[_StoredAnswer]] = defaultdict(list)
        """The stored answers for each conversation."""
        self._unread_answers: dict[str, int] = {}
        self._unread_starts: dict[str, int] = {}
        self._reused: set[str] = set()
        """The keys of the answers that went to a request with other instructions."""
        self._running: dict[str, str] = {}
        """The conversation of each request that has not ended."""
        self._twins: set[str] = set()
        """The requests that have run beside another one with the same conversation."""
        self._parallel_until = 0
        """The value of `requests` from which agents no longer count as parallel."""
        self._tool_calls: dict[str, _ToolCallRecord] = {}

    def add_stored(self, entry: Entry, outer_id: str, *, is_required: bool) -> None:
        """Records a step of an earlier run."""
        key = entry.id.removeprefix(outer_id and f"{outer_id}/").rpartition("#")[0]
        self._numbers[key] = entry.number
        if entry.status != SUCCEEDED:
            return
        if _START_KEY.fullmatch(key) and is_required:
            self._unread_starts[key] = entry.number
        elif found := _MODEL_KEY.fullmatch(key):
            # An answer in the blob store is not loaded here, so only an equal request gets it.
            had_twin = entry.body.startswith(MARK) or read_json(entry.body)["had_twin"]
            self._answers[found[1]].append(_StoredAnswer(key, entry.number, had_twin))
            self._unread_answers[key] = entry.number

    def is_stored(self, key: str) -> bool:
        """Returns whether an earlier run has stored the outcome of this step."""
        return key in self._numbers

    def _number(self, key: str) -> str:
        self._counts[key] += 1
        return numbered_key(key, self._counts[key])

    def _not_skipped(self, unread: dict[str, int], before: float = math.inf) -> list[str]:
        with _lock:
            return [key for key, number in unread.items() if self.skipped_until < number < before]

    # -- Requests to models ------------------------------------------------------------------------

    def start_request(self, request: ModelRequest) -> tuple[str, bool]:
        """Returns a request's key, and whether that answer was stored for other instructions.

        Raises:
            Refused: This request's answer has already gone to another request.
        """
        conversation = request.conversation_digest()[:16]
        content_key = f"model {request.model[:_NAME_MAX]}[{conversation}.{request.digest()[:8]}]"
        with _lock:
            key = own_key = self._number(content_key)
            if own_key in self._reused:
                raise unsupported(
                    "A replay that sends one conversation with several system prompts, in another "
                    "order than before,",
                    "Choose their order in a step, or put the data into the user's message",
                )
            if not self.is_stored(own_key) and (similar := self._only_answer(conversation)):
                key = similar
                self._reused.add(key)
            self._unread_answers.pop(key, None)
            if request.is_chat:
                self.requests += 1
                if self._running:
                    self._parallel_until = self.requests + _LONE_REQUESTS
                if twins := [
                    other for other, same in self._running.items() if same == conversation
                ]:
                    self._twins.update([key, *twins])
                self._running[key] = conversation
        return key, key != own_key

    def _only_answer(self, conversation: str) -> str | None:
        """Returns the key of a stored answer that can only belong to this conversation."""
        stored = self._answers.get(conversation, ())
        match [answer for answer in stored if answer.number > self.skipped_until]:
            case [answer] if answer.key in self._unread_answers and not answer.had_twin:
                return answer.key
        return None

    def has_twin(self, key: str) -> bool:
        """Returns whether a request with the same conversation has run at the same time."""
        return key in self._twins

    def end_request(self, key: str) -> None:
        """Records that a request has ended."""
        with _lock:
            self._running.pop(key, None)

    def drop_unread_answers(self) -> bool:
        """Returns whether the replay has left stored answers unused. It reports each only once."""
        with _lock:
            has_unread = bool(self._not_skipped(self._unread_answers))
            self._unread_answers.clear()
        return has_unread

    # -- Calls of tools ----------------------------------------------------------------------------

    def start_tool(self, name: str, inputs: ToolInputs) -> tuple[str, bool]:
        """Returns a call's key, and whether the same turn had an equal call for another object.

        Raises:
            Refused: A replay could give this call the result of a call for another object.
        """
        content_key = f"{name[:_NAME_MAX]}[{value_digest([inputs.origin, inputs.data])[:16]}]"
        call = _ToolCallRecord(inputs, running_task() or threading.current_thread(), self.requests)
        with _lock:
            key = self._number(content_key)
            self._unread_starts.pop(START + key, None)
            earlier = self._tool_calls.get(content_key, call)
            self._tool_calls[content_key] = call
        if not self.is_stored(START + key) and self._may_be_swapped(earlier, call):
            raise unsupported(
                f"Calling tools named {name!r} in parallel, with equal arguments but another "
                "object, context or closure,",
                "A replay could swap their results. Run each agent in a step or a child task, or "
                "tell the tools apart with durable_tool(name=...)",
            )
        is_same_turn = earlier.requests == call.requests
        return key, is_same_turn and _differ(earlier.inputs.objects, inputs.objects)

    def _may_be_swapped(self, first: _ToolCallRecord, second: _ToolCallRecord) -> bool:
        """Returns whether two equal calls may have different results, and come in either order."""
        has_other_objects = _differ(first.inputs.objects, second.inputs.objects)
        if self._twins or self.requests < self._parallel_until:
            return has_other_objects or _differ(first.inputs.contexts, second.inputs.contexts)
        # One agent is running. Only the calls of one answer can run in parallel.
        is_same_turn = first.requests == second.requests
        return has_other_objects and is_same_turn and first.caller is not second.caller

    def unread_tools(self) -> list[str]:
        """Returns the keys of the tool calls that earlier runs have made, and this run has not."""
        return [key.removeprefix(START) for key in self._not_skipped(self._unread_starts)]

    def check_no_tool_is_skipped(self, key: str, outer: StepCall | None) -> None:
        """Raises Refused if the step `key` was reached without the tool calls that preceded it.

        At the top level of a handler, the replay has already held the task in that case. It does
        not check calls inside a step, nor those that were made while an error was handled.
        """
        skipped = self._not_skipped(self._unread_starts, before=self._numbers.get(key, math.inf))
        if skipped:
            start = step_name(f"{outer.id}/{skipped[0]}") if outer else skipped[0]
            raise refuse_agent(
                f"An earlier run has called the tool {skipped[0].removeprefix(START)!r}, but the "
                "agent now takes another path, and could repeat that effect. Most likely a tool "
                "without @durable_tool has returned another result. Add the decorator to it. To "
                f"continue and call the tools again, run `coordq retry ID --from '{start}'`."
            )


def _differ(first: tuple[object, ...], second: tuple[object, ...]) -> bool:
    return list(map(id, first)) != list(map(id, second))

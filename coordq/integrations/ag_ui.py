"""Serves a task to a client of the AG-UI protocol. Needs `pip install 'coordq[ag-ui]'`.

In AG-UI, a "run" is one HTTP response. It ends when the task ends or needs an approval. A pending
approval is sent as an AG-UI "interrupt", which the client answers in a new run.

The interrupt's ID encodes the task, the approval and the position in the task's output stream. So
the servers keep no state, and any of them can handle the new run.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from pydantic import TypeAdapter, ValidationError

from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.errors import Conflict, CoordqError, InvalidInput
from coordq.work.journal.output.reader import has_items_after

try:
    from ag_ui import core
except ImportError as error:
    raise ImportError("Serving AG-UI needs its library: pip install 'coordq[ag-ui]'") from error

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.work.journal.output.model import OutputItem

__all__ = ["resumed_task_id", "stream_run"]

QUIET_S: Final = 0.5
"""How long the stream has to be quiet before the task is checked for open approvals."""
_EVENT: Final[TypeAdapter[core.BaseEvent]] = TypeAdapter(core.Event)


class _InterruptId(NamedTuple):
    task_id: str
    request: str
    cursor: str

    @classmethod
    def parse(cls, text: str) -> _InterruptId:
        parts = text.split(":")
        if len(parts) != len(cls._fields):
            raise InvalidInput(f"{text!r:.80} is not the id of an interrupt that coordq has sent.")
        return cls(*parts)


def resumed_task_id(run: core.RunAgentInput) -> str | None:
    """Returns the id of the task whose approvals a request answers, or None for a new question.

    The id comes from the client. Check that the user may see this task before you serve it.

    Raises:
        InvalidInput: The request answers an interrupt that `stream_run` has not sent.
    """
    return _InterruptId.parse(run.resume[0].interrupt_id).task_id if run.resume else None


async def stream_run(
    client: AsyncClient, task_id: str, run: core.RunAgentInput, *, by: str = ""
) -> AsyncIterator[core.BaseEvent]:
    """Yields the events of one AG-UI run, from `RUN_STARTED` to `RUN_FINISHED` or `RUN_ERROR`.

    Pending approvals reach the frontend as AG-UI interrupts. If the request contains answers to
    interrupts, those approvals are granted or rejected first. An approval is granted only by the
    status `resolved` with the payload `{"approved": true}`.

    **Approvals.** The `metadata` of an interrupt has the approval's `key` and `proposal`. The
    request that answers it may go to any web server, and continues the stream where it ended. An
    approved tool runs as it was proposed, since a page cannot change the call. Any other payload,
    or the status `cancelled`, rejects the approval, and an optional `note` in the payload tells the
    model why. Anyone who may call your endpoint for a task can approve its requests, so do not
    serve a task this way if somebody else has to review them.

    **Crashes and failures.** If a worker dies, the response stays open, and another worker
    continues the task. If the model was in the middle of an answer, the page gets a
    `MESSAGES_SNAPSHOT` without the partial answer, followed by the new answer. Events that the
    snapshot has removed are sent again. If the task fails or is cancelled, the response ends with
    `RUN_ERROR`, which does not reveal the task's error.

    **Reloading a chat.** Store the task's ID, and call `stream_run` for it without `resume`. If a
    nearly full Redis has deleted the output, the response ends with `RUN_ERROR` and the code
    `output-lost`. The run may well have succeeded, so show the task's result instead of asking the
    user to try again.

    **Shared state.** A Pydantic AI tool can return AG-UI events, such as a `StateSnapshotEvent`,
    either directly or in the `metadata` of a `ToolReturn`. They are sent when the tool ends, and
    each must fit into a chunk of 64 KiB. Prefer snapshots to deltas, since a tool that runs again
    after a crash sends its events again.

    **The events of an adapter.** With `events=True`, which is off by default, the task's stream has
    dictionaries between the strings of the text. Reading them with `handle.stream()` needs no
    further package. Their `type` is one of these:

    - `TOOL_CALL_START`, with `toolCallId` and `toolCallName`, when the model has requested a tool
      call.
    - `TOOL_CALL_ARGS`, once or several times, with `toolCallId` and a part of the arguments as JSON
      in `delta`.
    - `TOOL_CALL_END`, with `toolCallId`, when the arguments are complete.
    - `CUSTOM` with the `name` "approval", when the call needs an approval. Its `value` has the
      approval's `key` and the `tool`, which is None for a graph's own `interrupt()`.
    - `TOOL_CALL_RESULT`, with `toolCallId` and `content`, when the agent passes the result to the
      model, or the run ends with it. The results of parallel tools therefore arrive together.

    The `content` is what the model reads, which may also be an error or a rejection. It is
    truncated after 10,000 characters, with a note that says so. Tools that the provider runs, such
    as its web search, have no events. With Pydantic AI's `run_stream`, a tool that is called
    together with the final output has no result event, so prefer `run`.

    **Other tasks.** A task needs no adapter. Its strings are sent as text, dictionaries that are
    AG-UI events as they are, and any other chunk as a `CUSTOM` event named "chunk". Only one task
    is shown, so read `job.stream()` to show a team of agents.

    Args:
        client: The client that reads the task.
        task_id: The task that runs the agent.
        run: The body of the request.
        by: Who is answering. This is stored with each approval.
    """
    ids: dict[str, Any] = {"thread_id": run.thread_id, "run_id": run.run_id}
    yield core.RunStartedEvent(**ids)
    transcript = _Transcript(run)
    try:
        cursor = await _answer_interrupts(client, task_id, run, by)
        async with aclosing(_read_until_approval(client, task_id, cursor)) as items:
            async for item in items:
                for event in transcript.close() if isinstance(item, list) else transcript.add(item):
                    yield event
                if isinstance(item, list):
                    outcome = core.RunFinishedInterruptOutcome(interrupts=item)
                    yield core.RunFinishedEvent(**ids, outcome=outcome)
                elif item.state == "succeeded":
                    yield core.RunFinishedEvent(**ids)
                elif item.kind == "end":  # Do not reveal the task's error to the AG-UI client.
                    yield core.RunErrorEvent(message="The task did not succeed.", code=item.state)
    except CoordqError as error:  # Hide the message, which may contain the Redis address.
        is_lost = error.code == "output-lost"
        message = "The run's output is no longer stored." if is_lost else "The task cannot be read."
        yield core.RunErrorEvent(message=message, code=error.code)


async def _answer_interrupts(
    client: AsyncClient, task_id: str, run: core.RunAgentInput, by: str
) -> str:
    """Grants or rejects the approvals that a request answers.

    Returns the stream cursor from which the AG-UI run continues.
    """
    answers = [(_InterruptId.parse(one.interrupt_id), one) for one in run.resume or ()]
    if any(asked.task_id != task_id or not asked.request for asked, _ in answers):
        raise InvalidInput(f"The request answers an interrupt that is not from task {task_id}.")
    for asked, answer in answers:
        payload = answer.payload if isinstance(answer.payload, dict) else {}
        options = {"request": asked.request, "by": by, "note": str(payload.get("note", ""))}
        # Ignore an approval that is already decided. The client may be repeating its request, or
        # another reviewer may have answered first.
        with suppress(Conflict):
            if answer.status == "resolved" and payload.get("approved") is True:
                await client.tasks.approve(task_id, **options)
            else:
                await client.tasks.reject(task_id, **options)
    return answers[0][0].cursor if answers else ""


async def _read_until_approval(
    client: AsyncClient, task_id: str, cursor: str
) -> AsyncGenerator[OutputItem | list[core.Interrupt]]:
    """Yields a task's output items until its stream ends or it waits for approvals.

    In the second case, the last value is a list with an AG-UI interrupt for each pending approval.
    """
    stream = cast("AsyncGenerator[OutputItem]", client.tasks.stream(task_id, after=cursor))
    async with aclosing(stream):
        while True:
            reading = BackgroundTasks.start_awaited(anext(stream))
            try:
                while not (await asyncio.wait([reading], timeout=QUIET_S))[0]:
                    interrupts = await _open_interrupts(client, task_id, cursor)
                    # Send the approval requests only after all of the task's output so far, so that
                    # the client sees each tool call before it is asked to approve the call.
                    if interrupts and not await has_items_after(client.engine, task_id, cursor):
                        yield interrupts
                        return
            finally:
                await cancel_and_wait(reading)
            item = reading.result()
            cursor = item.cursor
            yield item
            if item.kind == "end":
                return


async def _open_interrupts(client: AsyncClient, task_id: str, cursor: str) -> list[core.Interrupt]:
    return [
        core.Interrupt(
            id=":".join(_InterruptId(task_id, request.id, cursor)),
            reason="confirmation",
            metadata={"key": request.key, "proposal": request.proposal},
        )
        for request in await client.tasks.approvals(task_id)
        if request.task_id == task_id
    ]


class _Transcript:
    """Converts a task's output items to AG-UI events.

    It keeps the events, so that it can rebuild the messages if the task later discards some output.
    """

    def __init__(self, run: core.RunAgentInput) -> None:
        self._earlier = run.messages
        self._run_id = run.run_id
        self._sent: list[tuple[OutputItem, core.BaseEvent]] = []
        self._open_message = ""

    def add(self, item: OutputItem) -> Iterator[core.BaseEvent]:
        """Yields the events for an item."""
        if item.kind != "chunk":
            yield from self.close()
            if item.kind == "drop":
                yield self._withdraw(item)
            return
        # Give each step's text its own AG-UI message. Text from outside steps gets one message per
        # AG-UI run (one HTTP response).
        message_id = f"{item.task_id}:{item.step or self._run_id}"
        event = _event_of(item.chunk, message_id)
        is_text = isinstance(event, core.TextMessageContentEvent)
        if not is_text or self._open_message != message_id:
            yield from self.close()
        if is_text and not self._open_message:
            self._open_message = message_id
            yield core.TextMessageStartEvent(message_id=message_id, role="assistant")
        self._sent.append((item, event))
        yield event

    def close(self) -> Iterator[core.BaseEvent]:
        """Yields the end of the text message that is being written, if there is one."""
        if self._open_message:
            yield core.TextMessageEndEvent(message_id=self._open_message)
            self._open_message = ""

    def _withdraw(self, drop: OutputItem) -> core.BaseEvent:
        """Returns a snapshot of all messages, without the output that `drop` has discarded.

        AG-UI cannot retract an event, so the snapshot replaces the messages that the client has.
        """
        self._sent = [
            (item, event)
            for item, event in self._sent
            if item.step != drop.step or item.index < drop.index
        ]
        messages = _messages_of([event for _, event in self._sent])
        return core.MessagesSnapshotEvent(messages=[*self._earlier, *messages])


def _event_of(chunk: object, message_id: str) -> core.BaseEvent:
    if isinstance(chunk, str):
        return core.TextMessageContentEvent(message_id=message_id, delta=chunk)
    try:
        event = _EVENT.validate_python(chunk)
    except ValidationError:
        return core.CustomEvent(name="chunk", value=chunk)
    if isinstance(event, core.ToolCallStartEvent):
        event.parent_message_id = message_id
    return event


def _messages_of(events: list[core.BaseEvent]) -> list[core.Message]:
    """Assembles AG-UI events into messages, as a client that received the events would."""
    messages: dict[str, Any] = {}
    calls: dict[str, core.FunctionCall] = {}

    def answer(message_id: str) -> Any:
        return messages.setdefault(message_id, core.AssistantMessage(id=message_id))

    for event in events:
        if isinstance(event, core.TextMessageContentEvent):
            message = answer(event.message_id)
            message.content = (message.content or "") + event.delta
        elif isinstance(event, core.ToolCallStartEvent):
            call = core.FunctionCall(name=event.tool_call_name, arguments="")
            calls[event.tool_call_id] = call
            message = answer(str(event.parent_message_id))
            tool_call = core.ToolCall(id=event.tool_call_id, function=call)
            message.tool_calls = [*(message.tool_calls or ()), tool_call]
        elif isinstance(event, core.ToolCallArgsEvent) and event.tool_call_id in calls:
            calls[event.tool_call_id].arguments += event.delta
        elif isinstance(event, core.ToolCallResultEvent):
            messages[event.message_id] = core.ToolMessage(
                id=event.message_id, tool_call_id=event.tool_call_id, content=event.content
            )
    return list(messages.values())

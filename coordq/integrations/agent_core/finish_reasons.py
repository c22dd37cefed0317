"""Decides from a finish reason whether a model's answer may be used.

Servers also report their own failures as a finish reason, inside HTTP 200. So the tables list the
reasons that are known to be harmless, and any other reason counts as a failure.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from coordq.work.replay.errors.final_errors import mark_final

ENDED_EARLY: Final = "The model's answer has ended before it was complete."
CUT_OFF_CALL: Final = (
    "The model's answer was cut off in a tool call, so no tool was run. Raise max_tokens or ask "
    "for less, and then retry the task."
)

_NORMAL: Final = (
    "stop|stop_sequence|end_turn|eos|eos_token|complete|completed|finished|success"
    "|tool_calls?|tool_use|function_call|requires_action"
    # The caller continues these answers with another request.
    "|pause_turn|compaction|queued|in_progress|idle|requires_continuation"
    # Some servers write these for "no reason".
    "|null|none|finish_reason_unspecified"
)
_AT_LIMIT: Final = (
    "length|model_length|max_tokens|max_output_tokens|max_messages|continuation|steered"
    "|context_exceeded|model_context_window_exceeded"
    # The text is then the whole message of Bedrock's guardrail, or has been masked by it.
    "|guardrail_intervened"
)
"""The reasons after which a text may be used, but a tool call may not."""
_FILTERED: Final = (
    "content_filter.*|refusal|sensitive|blocklist|spii"
    "|(image_)?(safety|recitation|prohibited_content)"
)
# LangChain joins the reasons of several chunks, as in "stopstop".
_KNOWN: Final = re.compile(
    f"(?P<normal>({_NORMAL})+)|(?P<limit>({_NORMAL}|{_AT_LIMIT})+)|(?P<filter>({_FILTERED})+)"
)

NewError = Callable[[str], Exception]


def check_ending(
    *reasons: object,
    has_text: bool,
    has_calls: bool,
    broken: NewError = ConnectionError,
    cut_off: NewError,
    filtered: NewError | None = None,
) -> None:
    """Raises unless an answer may be used. An answer without a reason passes.

    Args:
        reasons: The provider's own reason, and then the framework's translation of it. The first
            one that is known decides.
        broken: Makes the error for a failure of the server, after which the request is retried.
        cut_off: Makes the error for half a tool call. A retry would end in the same way.
        filtered: Makes the error for an answer that a filter has stopped. Defaults to `cut_off`.
    """
    given = [str(reason)[:100] for reason in reasons if reason]
    known = (_KNOWN.fullmatch(reason.lower()) for reason in given)
    kind = next((found.lastgroup for found in known if found), None)
    if given and kind is None:
        raise broken(f"{ENDED_EARLY} Its finish reason {given[0]!r} is not a normal one.")
    if kind == "limit" and has_calls:
        raise mark_final(cut_off(CUT_OFF_CALL))
    # An empty answer is left to the framework, which has its own way to report a refusal.
    if kind == "filter" and (has_text or has_calls):
        message = (
            f"A content filter has stopped the model's answer ({given[0]}), so it is not used."
        )
        raise mark_final((filtered or cut_off)(message))


def silent_end_error(model: object) -> ConnectionError:
    """Returns the error for a stream that has shown no sign of being complete."""
    return ConnectionError(
        f"The stream of the model {model!r} has ended with neither a finish reason nor its usage, "
        "so the answer may be cut off. If its server never sends these, pass emit=False."
    )

"""How values, states, errors and output look in A2A."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from coordq import Client, errors
from coordq.interfaces.a2a import model
from coordq.interfaces.a2a.output import SETTLE_S, _OutputArtifact, _wait_before
from coordq.work.journal.output.model import OUTPUT_MAX, OutputItem
from coordq.work.tasks.model import TaskState

INPUT = {"kind": "signal", "name": "a2a.input", "key": "a2a.input#1"}
APPROVAL = {"kind": "approval", "key": "send"}


def nested(depth: int) -> Any:
    return {"in": nested(depth - 1)} if depth else 1


def test_a_value_that_a_data_part_would_change_is_sent_as_text() -> None:
    """Protobuf rounds large numbers, and refuses deep values and half a surrogate pair."""
    for value in (None, True, 1.5, [2**53 - 1], nested(25)):
        assert repr(model.to_part(value)) == repr({"data": value})
    for value in ([-(2**53)], nested(26), [nested(25)], {"name": "a\udcff"}):
        assert model.to_part(value) == {"text": json.dumps(value), "mediaType": "application/json"}
    assert model.to_part("a\udcff") == {"text": "a?"}
    assert repr(model.read_arguments({"parts": [{"data": {"n": [2.0]}}]})) == "{'n': [2]}"


def test_a_request_has_a_bounded_number_of_values() -> None:
    """The SDK would serve nobody for seconds."""
    assert not model.has_too_many_values({"a": ["text"] * (model.VALUES_MAX - 2)})
    assert model.has_too_many_values({"a": ["text"] * (model.VALUES_MAX - 1)})


def test_each_error_has_its_kind_in_the_protocol() -> None:
    """A client corrects its request after some, and repeats it after others."""
    for error, kind in [
        (errors.Refused("x", code="permission-denied"), "InvalidRequestError"),
        (errors.InvalidArguments("x"), "InvalidParamsError"),
        (errors.NotFound("x", code="unknown-task"), "InvalidParamsError"),
        (errors.TaskNotFound("x"), "TaskNotFoundError"),
        (errors.QueueFull("x"), "InternalError"),
    ]:
        failure = model.failure_for(error, "clerk")
        assert (failure.kind, failure.data) == (kind, {"code": error.code})
    for hidden in (KeyError("secret"), errors.AgentNotFound("secret")):
        assert "secret" not in str(model.failure_for(hidden, "clerk"))


def test_the_status_says_what_a_task_does_or_needs(client: Client) -> None:
    """A caller can answer only a wait for input, so that counts before an approval."""
    new = client.tasks.enqueue("a").describe()
    progress = {"done": 1, "message": "reading"}
    running = replace(new, state=TaskState.RUNNING, version=2, progress=progress)
    crash = {"type": "OSError", "message": "secret"}
    cases: list[tuple[dict[str, Any], dict[str, Any], str, list[Any]]] = [
        ({"version": 1, "progress": None}, {}, "SUBMITTED", []),
        ({}, {}, "WORKING", ["reading", progress]),
        ({"cancel_requested": True}, {}, "WORKING", ["The task is being cancelled.", progress]),
        ({}, {"kind": "signal", "name": "other"}, "WORKING", ["reading"]),
        ({}, INPUT, "INPUT_REQUIRED", ["The agent needs more input."]),
        ({}, INPUT | {"key": "Which one?"}, "INPUT_REQUIRED", ["Which one?"]),
        (
            {},
            APPROVAL,
            "INPUT_REQUIRED",
            ["A person has to approve 'send'. A message cannot do that."],
        ),
        ({"state": TaskState.SUCCEEDED}, {}, "COMPLETED", []),
        ({"state": TaskState.CANCELLED}, {}, "CANCELED", []),
    ]
    for fields, wait, state, values in cases:
        status = model.to_a2a(replace(running, **fields), wait)["status"]
        parts = status["message"]["parts"] if values else status.get("message", [])
        assert status["state"] == f"TASK_STATE_{state}"
        assert [value for part in parts for value in part.values()] == values

    failed = model.to_a2a(replace(running, state=TaskState.FAILED, error=crash, args=None), {})
    assert "The task failed" in failed["status"]["message"]["parts"][0]["text"]
    assert "secret" not in str(failed)
    assert failed.keys().isdisjoint({"history", "artifacts"})
    assert model.to_a2a(replace(new, result=0), {})["artifacts"][0]["parts"] == [{"data": 0}]


def test_output_that_a_retry_withdraws_is_replaced(client: Client) -> None:
    """A2A cannot withdraw parts, so the caller gets all others again, as far as Redis has them."""
    artifact = _OutputArtifact(client.tasks.enqueue("a").describe())

    def apply(kind: Any, step: str = "", index: int = 0, chunk: str = "") -> Any:
        event = artifact.apply(OutputItem(kind, "", "", step, index, chunk))
        if event is None:
            return None
        update = event["artifactUpdate"]
        texts = "".join(part["text"][:1] for part in update["artifact"]["parts"])
        assert update["artifact"]["parts"]
        return texts, update["append"], update.get("lastChunk", False)

    assert (apply("drop"), apply("end")) == (None, None)
    assert apply("chunk", "one", 0, "a") == ("a", False, False)
    assert apply("chunk", "one", 1, "b") == ("b", True, False)
    assert apply("chunk", "two", 1, "c") == ("c", True, False)
    assert apply("drop", "one", 1) == ("ac", False, False)
    apply("chunk", "two", 2, "d" * (OUTPUT_MAX - 300))
    assert apply("drop", "other") == ("cd", False, False)
    assert apply("end") == ("", True, True)


def test_an_update_after_which_clients_stop_reading_waits_for_the_output() -> None:
    """They would miss the last chunks."""
    for state, wait_s in [("WORKING", 0), ("INPUT_REQUIRED", SETTLE_S), ("FAILED", None)]:
        assert (
            _wait_before({"statusUpdate": {"status": {"state": f"TASK_STATE_{state}"}}}) == wait_s
        )
    assert (_wait_before({"artifactUpdate": {}}), _wait_before(None)) == (None, 0)

"""Codes and exit codes are part of the interface, and there are few classes."""

from __future__ import annotations

import ast
import pickle
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import errors
from coordq.base.json_fields import read_json
from coordq.errors import CODES, CoordqError, NotFound, from_code, suppress_errors
from coordq.work.tasks.stored_error import error_body

ROOT = Path(__file__).parents[1]
CLASSES = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, CoordqError)
}
EXPECTED = {
    "agent-not-found": ("AgentNotFound", 3),
    "answer-restarted": ("AnswerRestarted", 1),
    "approval-rejected": ("ApprovalRejected", 1),
    "ask-failed": ("AskFailed", 1),
    "blob-lost": ("CoordqError", 1),
    "blob-store-unavailable": ("BlobStoreUnavailable", 4),
    "blocking-wait": ("CoordqError", 1),
    "budget-exceeded": ("BudgetExceeded", 1),
    "breaker-not-found": ("NotFound", 3),
    "breaker-open": ("BreakerOpen", 5),
    "cannot-order": ("InvalidInput", 2),
    "channel-full": ("ChannelFull", 5),
    "channel-not-found": ("NotFound", 3),
    "client-closed": ("ClientClosed", 1),
    "cold-store-unreachable": ("ColdStoreUnreachable", 4),
    "conflict": ("Conflict", 5),
    "coordq-error": ("CoordqError", 1),
    "declared-too-late": ("Refused", 5),
    "delivery-incomplete": ("CoordqError", 1),
    "dependency-cycle": ("Refused", 5),
    "duplicate-task": ("DuplicateTask", 5),
    "durability-unsupported": ("UnsafeServer", 5),
    "embedded-server-failed": ("RedisUnreachable", 4),
    "eviction-enabled": ("UnsafeServer", 5),
    "fleet-not-found": ("NotFound", 3),
    "flow-ended": ("Refused", 5),
    "flow-failed": ("FlowFailed", 1),
    "flow-not-found": ("FlowNotFound", 3),
    "forked-transaction": ("Refused", 5),
    "gossip-unreachable": ("GossipUnreachable", 4),
    "group-not-found": ("NotFound", 3),
    "hop-limit-exceeded": ("CoordqError", 1),
    "input-not-found": ("InvalidArguments", 2),
    "invalid-agent": ("InvalidInput", 2),
    "invalid-cursor": ("InvalidInput", 2),
    "invalid-arguments": ("InvalidArguments", 2),
    "invalid-breaker": ("InvalidInput", 2),
    "invalid-certificate": ("InvalidInput", 1),
    "invalid-condition": ("InvalidFlow", 2),
    "invalid-decision": ("InvalidInput", 2),
    "invalid-embedding": ("CoordqError", 1),
    "invalid-evidence": ("InvalidInput", 1),
    "invalid-fleet-file": ("InvalidInput", 2),
    "invalid-flow": ("InvalidFlow", 2),
    "invalid-input": ("InvalidInput", 2),
    "invalid-judge-list": ("InvalidInput", 2),
    "invalid-limit": ("InvalidInput", 2),
    "invalid-memory-entry": ("InvalidInput", 2),
    "invalid-message": ("InvalidInput", 2),
    "invalid-name": ("InvalidInput", 2),
    "invalid-option": ("InvalidOption", 2),
    "invalid-plan-edit": ("InvalidInput", 2),
    "invalid-routes": ("InvalidInput", 2),
    "invalid-schedule": ("InvalidInput", 2),
    "invalid-setting": ("InvalidSetting", 2),
    "job-not-found": ("NotFound", 3),
    "missing-extra": ("MissingExtra", 2),
    "invalid-signing-key": ("InvalidInput", 2),
    "invalid-time": ("InvalidOption", 2),
    "invalid-topic": ("InvalidInput", 2),
    "invalid-topology": ("InvalidInput", 2),
    "invalid-url": ("InvalidInput", 2),
    "invalid-value": ("InvalidInput", 2),
    "judge-not-found": ("NotFound", 3),
    "limit-not-found": ("NotFound", 3),
    "log-full": ("Refused", 5),
    "log-trimmed": ("NotFound", 3),
    "manual-transaction": ("Refused", 5),
    "memory-entry-not-found": ("NotFound", 3),
    "memory-full": ("Refused", 5),
    "message-not-found": ("NotFound", 3),
    "no-agreement": ("NoAgreement", 1),
    "no-blob-store": ("InvalidSetting", 2),
    "no-redis-url": ("InvalidSetting", 2),
    "in-outbox": ("Refused", 5),
    "no-consensus-store": ("InvalidSetting", 2),
    "no-durable-context": ("Refused", 5),
    "no-majority": ("NoMajority", 4),
    "no-route": ("NoRoute", 3),
    "not-found": ("NotFound", 3),
    "not-committed": ("Refused", 5),
    "not-participant": ("Refused", 5),
    "not-replicated": ("NotReplicated", 4),
    "name-in-use": ("Refused", 5),
    "not-your-turn": ("Refused", 5),
    "open-transaction": ("Refused", 5),
    "permission-denied": ("Refused", 5),
    "outcome-unknown": ("OutcomeUnknown", 4),
    "own-unique-key": ("DuplicateTask", 5),
    "payload-too-large": ("PayloadTooLarge", 2),
    "plan-item-not-found": ("NotFound", 3),
    "plan-not-found": ("NotFound", 3),
    "question-cycle": ("AskFailed", 1),
    "queue-full": ("QueueFull", 5),
    "journal-deleted": ("NotFound", 3),
    "output-lost": ("NotFound", 3),
    "queue-not-found": ("NotFound", 3),
    "read-only": ("ReadOnly", 5),
    "real-redis-in-test": ("Refused", 5),
    "redis-access-denied": ("RedisAccessDenied", 4),
    "redis-full": ("RedisFull", 5),
    "redis-unreachable": ("RedisUnreachable", 4),
    "refused": ("Refused", 5),
    "result-not-json": ("InvalidInput", 2),
    "result-rejected": ("CoordqError", 1),
    "result-too-large": ("PayloadTooLarge", 2),
    "rolled-back": ("Refused", 5),
    "schedule-not-found": ("NotFound", 3),
    "schema-mismatch": ("SchemaMismatch", 5),
    "script-error": ("CoordqError", 1),
    "script-missing": ("CoordqError", 1),
    "no-persistence": ("UnsafeServer", 5),
    "server-too-old": ("UnsafeServer", 5),
    "session-closed": ("Refused", 5),
    "session-full": ("Refused", 5),
    "session-not-found": ("NotFound", 3),
    "ambiguous-key": ("InvalidInput", 2),
    "depth-limit-exceeded": ("InvalidInput", 2),
    "id-conflict": ("InvalidInput", 2),
    "inside-step": ("InvalidInput", 2),
    "name-conflict": ("InvalidInput", 2),
    "not-awaited": ("InvalidInput", 2),
    "url-conflict": ("InvalidInput", 2),
    "cleaned-up": ("Refused", 5),
    "dry-run": ("Refused", 5),
    "not-checked": ("Refused", 5),
    "journal-mismatch": ("Refused", 5),
    "files-missing": ("Refused", 5),
    "effect-repeated": ("Refused", 5),
    "state-lost": ("Refused", 5),
    "files-too-large": ("PayloadTooLarge", 2),
    "workspace-unusable": ("CoordqError", 1),
    "shared-memory-entry": ("Refused", 5),
    "unknown-tenant": ("Refused", 5),
    "unsupported-wait": ("InvalidInput", 2),
    "spawn-key-reused": ("InvalidInput", 2),
    "stale-claim": ("StaleClaim", 5),
    "stale-epoch": ("StaleEpoch", 5),
    "store-access-denied": ("StoreAccessDenied", 4),
    "store-full": ("StoreFull", 5),
    "store-replaced": ("UnsafeServer", 5),
    "task-cancelled": ("TaskCancelled", 1),
    "task-failed": ("TaskFailed", 1),
    "task-not-found": ("TaskNotFound", 3),
    "task-in-use": ("Refused", 5),
    "unknown-task": ("NotFound", 3),
    "tenant-not-found": ("NotFound", 3),
    "too-few-answers": ("TooFewAnswers", 1),
    "too-few-judges": ("Refused", 5),
    "topology-denied": ("Refused", 5),
    "topology-not-found": ("NotFound", 3),
    "unrecognized-data": ("UnrecognizedData", 1),
    "unsafe-server": ("UnsafeServer", 5),
    "unsatisfiable-requirements": ("InvalidInput", 2),
    "voter-failed": ("CoordqError", 1),
    "wait-expired": ("WaitExpired", 1),
    "wait-timeout": ("WaitTimeout", 1),
    "worker-not-found": ("NotFound", 3),
    "wrong-cold-store": ("WrongColdStore", 5),
    "wrong-consensus-store": ("WrongConsensusStore", 5),
}
"""Code -> class, exit code. Programs of users depend on each line."""


def sources(*folders: str) -> Iterator[tuple[Path, str]]:
    """The Python files of some folders, with their text."""
    for folder in folders:
        for path in (ROOT / folder).rglob("*.py"):
            yield path, path.read_text()


def test_every_code_has_its_class_and_exit_code() -> None:
    """No code is lost, added or moved by accident, and none stands for two things."""
    codes = [kind.code for kind in CLASSES.values()]
    codes += [code for listed in CODES.values() for code in listed]
    made = [from_code(code, "text") for code in codes]

    assert len(set(codes)) == len(codes)
    assert {one.code: (type(one).__name__, one.exit_code) for one in made} == EXPECTED


@pytest.mark.integration
def test_all_error_classes_are_in_one_module() -> None:
    """Users import every error that they catch from `coordq.errors`."""
    subclass = re.compile(rf"^\s*class \w+\(.*\b({'|'.join(CLASSES)})\b", re.MULTILINE)

    defining = [path for path, text in sources("coordq") if subclass.search(text)]

    assert defining == [Path(errors.__file__)]


def misused_codes(source: str) -> Iterator[str]:
    """The codes in a program that do not exist, or not for the class that they are raised with."""
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call):
            continue
        name = getattr(call.func, "id", None) or getattr(call.func, "attr", "")
        if name in CLASSES:
            given = [one.value for one in call.keywords if one.arg == "code"]
            known = set(CODES.get(CLASSES[name], ()))
        elif name in {"is_error", "suppress_errors", "from_code"}:
            given, known = call.args[:1] if name == "from_code" else call.args, set(EXPECTED)
        else:
            continue
        codes = [str(one.value) for one in given if isinstance(one, ast.Constant)]
        yield from (code for code in codes if code not in known)


@pytest.mark.integration
def test_no_code_is_misspelt() -> None:
    """An error that is rarely raised or caught would hide the mistake for long."""
    found = [
        (path.name, code)
        for path, text in sources("coordq", "workers", "scripts")
        if re.search(r'code="|is_error|suppress_errors|from_code', text)
        for code in misused_codes(text)
    ]

    assert found == []
    wrong = 'Refused("", code="queue-not-found"), is_error(error, "queue-not-fund")'
    assert list(misused_codes(wrong)) == ["queue-not-found", "queue-not-fund"]


def test_a_code_survives_pickling_and_the_record_of_a_task() -> None:
    """Errors cross processes, and the class alone does not say what happened."""
    for code, (name, exit_code) in EXPECTED.items():
        error = pickle.loads(pickle.dumps(from_code(code, "text", id="a")))  # noqa: S301
        stored = read_json(error_body(error, "exception"))

        assert (error.code, error.exit_code, error.facts) == (code, exit_code, {"id": "a"})
        assert (stored["type"], stored["code"]) == (name, code)


def test_suppressing_a_code_lets_others_of_its_class_pass() -> None:
    """Otherwise a missing queue could be mistaken for a missing group."""
    with suppress_errors("group-not-found"):
        raise NotFound("text", code="group-not-found")

    with pytest.raises(NotFound), suppress_errors("group-not-found"):
        raise NotFound("text", code="queue-not-found")

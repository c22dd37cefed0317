"""A worker's log says what failed, and which task wrote each line."""

from __future__ import annotations

import json
import logging
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.base.handler_state import current_claims
from coordq.work.process import logs
from coordq.work.process.logs import JSONFormatter, TextFormatter, mask_record
from coordq.work.tasks.calls.claim import Claim
from tests.claims import claim_of
from tests.fixtures.processes import NewWorker
from tests.pages import DOCS

HOSTILE = "a\x1b[2J\x9b\r\nFORGED"
MODES = ("on_loop", "in_thread", "isolated")
AGENT = """
import asyncio, logging, os, pathlib
from coordq import Agent, Batch

agent = Agent("logger")
log = logging.getLogger("app")
cycle = []
cycle.append(cycle)

def work(text):
    odd = {"path": pathlib.Path("p"), "nan": float("nan"), "cycle": cycle, "task_id": "mine"}
    log.info("got %s", text, extra={"order": 7, **odd})
    raise ValueError(text)

@agent.task
async def on_loop(text: str) -> None:
    await asyncio.sleep(0)
    work(text)

@agent.task
def in_thread(text: str) -> None:
    work(text)

@agent.task(isolation="process")
def isolated(text: str) -> None:
    work(text)

@agent.task(batch=Batch(size=2, delay=30))
async def batched(text: list[str]) -> None:
    work(text[0])

@agent.task(timeout=0.05)
async def slow(text: str) -> None:
    await asyncio.Event().wait()

@agent.on(max_deliveries=1)
async def hear(text: str) -> None:
    work(text)
"""


def targets(folder: Path, source: str = AGENT) -> tuple[str]:
    (folder / "logging_agent.py").write_text(source)
    return (str(folder / "logging_agent.py"),)


def enqueue(client: Client, name: str, attempts: int = 1) -> str:
    return client.tasks.enqueue(name, {"text": HOSTILE}, max_attempts=attempts).id


def test_text_names_the_task_and_cannot_be_forged(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Wherever a handler runs, and whatever it logs or raises; each failure is there once."""
    ids = {name: enqueue(client, name) for name in MODES}
    retried, slow = enqueue(client, "on_loop", 2), enqueue(client, "slow")
    worker = new_worker(targets=targets(tmp_path))
    client.bus.send("logger", {"text": HOSTILE})
    worker.wait_for("failed on attempt 1", times=6)
    worker.stop()
    log = worker.log()

    for name, task_id in ids.items():
        assert f"[app] task {task_id} ({name}): got a\\x1b[2J\\x9b\\r\\nFORGED\n" in log
        assert log.count(f"error: task {task_id} ({name}) failed on attempt 1 of 1") == 1
        assert f", in {name}\n" in log
    assert f"warning: task {retried} (on_loop) failed on attempt 1 of 2, retry in" in log
    assert f"{slow} (slow) failed on attempt 1 of 1, no retry: TimedOut" in log
    assert re.search(r"error: message \S+ \(@logger.hear\) failed", log)
    for line in log.splitlines():
        assert line.isprintable()
        assert re.match(r"\d\d:\d\d:\d\d worker |  \| ", line)


@pytest.mark.long
def test_json_has_the_task_and_extra_fields(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """No value of `extra=` costs the line or replaces a field of coordq."""
    ids = {name: enqueue(client, name) for name in MODES}
    batch = {enqueue(client, "batched") for _ in range(2)}
    worker = new_worker(targets=targets(tmp_path), log_format="json")
    worker.wait_for("failed on attempt 1", times=5)
    worker.stop()
    entries = [json.loads(line) for line in worker.log().splitlines()]

    for name, task_id in ids.items():
        own, failure = (one for one in entries if one.get("task_id") == task_id)
        assert (own["task_name"], own["attempt"], own["message"]) == (name, 1, f"got {HOSTILE}")
        assert (own["order"], own["path"], own["nan"]) == (7, "p", "NaN")
        assert own["extra_task_id"] == "mine"
        assert (failure["level"], failure["task_name"], failure["attempt"]) == ("error", name, 1)
        assert "raise ValueError(text)" in failure["traceback"]
    assert [set(one["task_ids"]) for one in entries if "task_ids" in one] == [batch]


def test_the_documented_configuration_works(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Failures are logged even if the application disables the existing loggers."""
    agent = (DOCS / "examples/production/billing.py").read_text()
    configuration = (DOCS / "examples/production/log_config.py").read_text()
    task_id = client.tasks.enqueue("charge", {"order": 1}, max_attempts=1).id
    worker = new_worker(targets=targets(tmp_path, configuration.replace("False", "True") + agent))
    worker.wait_for(f"ERROR charge[{task_id}]")

    assert f"INFO charge[{task_id}] 'charging'" in worker.log()


CONFIGURED = """
import logging, logging.config, sys
from logging import CRITICAL, NullHandler, StreamHandler, getLogger
from coordq.work.process import logs

logs.configure("w", form="text", level="info", everything=True)
def own():
    handler = StreamHandler()
    handler.setFormatter(logging.Formatter("own %(message)s"))
    return handler
def config(**parts):
    logging.config.dictConfig(dict(version=1, handlers=dict(own={"()": own}), **parts))
exec(sys.argv[1])
for name in ("coordq.task", "coordq.worker", "rq.worker"):
    getLogger(name).error("failed")
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("configuration", "is_own"),
    [
        ("logging.basicConfig(format='own %(message)s')", True),
        ("logging.basicConfig(level='DEBUG'); assert logging.root.level == 10", False),
        ("logging.debug('calls basicConfig')", False),
        ("logging.root.addHandler(own())", True),
        ("config(root={'handlers': ['own']})", True),
        ("config(loggers=dict.fromkeys(['coordq', 'rq'], {'handlers': ['own']}))", True),
        ("config()", False),
        ("config(root={'handlers': []})", False),
        ("config(root={'handlers': ['own'], 'level': 'CRITICAL'})", False),
        (
            "config(root={'handlers': ['own']}); logging.root.handlers[0].addFilter(lambda _: 0)",
            False,
        ),
        ("h = own(); h.addFilter(lambda _: 0); logging.root.addHandler(h)", False),
        ("logging.basicConfig(handlers=[NullHandler()])", False),
        ("logging.disable(CRITICAL)", False),
        (
            (
                "import logging.handlers, os, queue; "
                "logging.basicConfig(handlers=[logging.handlers.QueueHandler(queue.Queue())]); "
                "os.fork() and os._exit(os.wait()[1])"
            ),
            False,
        ),
    ],
)
def test_each_error_is_written_once_whatever_the_application_configures(
    *, configuration: str, is_own: bool
) -> None:
    """By the application's handler if that takes it, and otherwise by the worker's."""
    command = [sys.executable, "-c", CONFIGURED, configuration]

    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)

    line = "own failed" if is_own else r"\S+ worker w (\[rq.worker\] )?error: failed"
    assert re.fullmatch(f"({line}\n){{3}}", done.stderr)


@pytest.mark.integration
def test_a_filter_that_drops_repeats_sees_each_error_as_new() -> None:
    """The worker must not show it the record before the application's handler does."""
    configuration = (
        "seen, handler = [], own(); logging.root.addHandler(handler); "
        "handler.addFilter(lambda record: record not in seen and not seen.append(record))"
    )
    command = [sys.executable, "-c", CONFIGURED, configuration]

    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)

    assert done.stderr.count("own failed") == 3


def test_formats_name_the_tasks_of_a_batch_and_protect_their_own_fields() -> None:
    """Neither a line break in the message nor a field of `extra=` can forge an entry."""
    first = claim_of("embed")
    second = claim_of("embed")
    record = logging.makeLogRecord(
        {"name": "app", "levelname": "WARNING", "msg": "a\nb", "worker": "forged"}
    )
    token = current_claims.set((first, second))
    try:
        (line,) = TextFormatter("w1").format(record).splitlines()
        entry = json.loads(JSONFormatter("w1").format(record))
    finally:
        current_claims.reset(token)

    assert f" worker w1 [app] warning: task {first.id} and 1 more (embed): a" in line
    assert (entry["task_id"], entry["task_ids"]) == (first.id, [first.id, second.id])
    assert (entry["worker"], entry["extra_worker"]) == ("w1", "forged")


def formatted(claim: Claim, **fields: Any) -> tuple[str, dict[str, Any]]:
    """A record of a handler, as text and as JSON."""
    record = logging.makeLogRecord({"name": "app", **fields})
    token = current_claims.set((claim,))
    try:
        mask_record(record)
        return TextFormatter().format(record), json.loads(JSONFormatter().format(record))
    finally:
        current_claims.reset(token)


def test_a_line_has_the_trace_of_its_task_and_the_extra_fields_as_they_are() -> None:
    """A process without a name adds no field, and a value that JSON lacks becomes text."""
    claim = claim_of("job", headers={"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"})

    text, entry = formatted(claim, msg="hi", order=7, path=Path("p"))

    assert text.endswith(f"task {claim.id} (job) trace_id={'a' * 32} span_id={'b' * 16}: hi")
    assert (entry["order"], entry["path"]) == (7, "p")
    assert not {"worker", "extra_order"} & entry.keys()


def test_secrets_of_a_task_are_masked_in_its_lines() -> None:
    """A traceback without them stays an exception, which Sentry and the like need."""
    claim = claim_of("job", password="hunter2hunter2")
    error = KeyError("harmless")

    text, entry = formatted(claim, msg="login with %s", args=("hunter2hunter2",))
    assert "login with" in text
    assert "hunter2" not in text + entry["message"]

    record = logging.makeLogRecord({"exc_info": (KeyError, error, None)})
    token = current_claims.set((claim,))
    mask_record(record)
    current_claims.reset(token)
    assert record.exc_info


def test_a_traceback_inside_a_message_is_shown_on_lines_of_its_own() -> None:
    """RQ writes it there."""
    text, _ = formatted(claim_of("job"), msg="failed\nTraceback (most recent call last):\n  here")

    assert text.splitlines()[1:] == ["  | Traceback (most recent call last):", "  |   here"]


def test_a_record_is_written_by_default_if_the_applications_handlers_pass_it_by(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """That is so for a higher level, and for a handler above a logger that does not propagate."""
    logger = logging.getLogger("coordq")
    picky = logging.StreamHandler()
    picky.setLevel(logging.ERROR)
    logger.propagate, logger.handlers = False, [picky]
    logger.addHandler(logs._DefaultHandler(JSONFormatter("w"), None))

    logger.warning("careful")

    assert json.loads(capsys.readouterr().err)["message"] == "careful"


QUICK_AGENT = """
import logging
from coordq import Agent

agent = Agent("logger")

@agent.task
def quick() -> None:
    pass
"""


@pytest.mark.long
@pytest.mark.parametrize("set_up", ["", "logging.getLogger().addHandler(logging.StreamHandler())"])
def test_each_task_of_a_backlog_has_one_line(
    new_worker: NewWorker, client: Client, tmp_path: Path, set_up: str
) -> None:
    """The default handler writes them in batches, unless the application's handler takes them."""
    ids = [client.tasks.enqueue("quick").id for _ in range(200)]

    worker = new_worker(targets=targets(tmp_path, QUICK_AGENT + set_up), concurrency=200)
    worker.wait_for("succeeded in", times=len(ids))
    worker.stop()

    logged = re.findall(r"task (\w+) \(quick\) succeeded in \S+$", worker.log(), re.MULTILINE)
    assert sorted(logged) == sorted(ids)


MARK_RECORDS = """
def mark(record):
    record.msg = f"{record.msg} (seen)"
    return record
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "set_up",
    [
        "logging.getLogger('coordq.task').addFilter(mark)",
        "logging.getLogger().handlers[0].addFilter(mark)",
        "logging.setLogRecordFactory(lambda *args: mark(logging.LogRecord(*args)))",
        (
            "call = logging.Logger.callHandlers\n"
            "logging.Logger.callHandlers = lambda logger, record: call(logger, mark(record))"
        ),
    ],
    ids=["filter of the logger", "filter of the handler", "record factory", "as Sentry does"],
)
def test_the_application_sees_the_record_of_each_task(
    new_worker: NewWorker, client: Client, tmp_path: Path, set_up: str
) -> None:
    """The worker leaves out the records only if nothing but its own handler would get them."""
    client.tasks.enqueue("quick")

    worker = new_worker(targets=targets(tmp_path, QUICK_AGENT + MARK_RECORDS + set_up))
    worker.wait_for("succeeded in")
    worker.stop()

    assert re.search(r"succeeded in .* \(seen\)", worker.log())


VERBOSE_AGENT = """
@agent.task
def verbose() -> None:
    logging.getLogger("library").debug("request body")

logging.root.setLevel("DEBUG")
"""
ERROR_HANDLER = """
handler = logging.StreamHandler()
handler.setLevel("ERROR")
logging.root.addHandler(handler)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("set_up", "level", "is_written"),
    [(ERROR_HANDLER, "info", False), (ERROR_HANDLER, "debug", True), ("", "info", True)],
    ids=["rejected by a handler", "requested by the option", "requested by the logger"],
)
def test_debug_records_are_written_only_on_request(
    new_worker: NewWorker,
    client: Client,
    tmp_path: Path,
    *,
    set_up: str,
    level: str,
    is_written: bool,
) -> None:
    """Many applications let the root logger pass everything, and set the level on a handler."""
    client.tasks.enqueue("verbose")
    source = QUICK_AGENT + VERBOSE_AGENT + set_up

    worker = new_worker(targets=targets(tmp_path, source), log_level=level)
    worker.wait_for("succeeded in")
    worker.stop()

    assert ("request body" in worker.log()) == is_written

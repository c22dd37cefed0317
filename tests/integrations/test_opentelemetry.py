"""Traces: the context is passed on without OpenTelemetry, and with its SDK there are spans."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.base import settings
from coordq.integrations.opentelemetry import instrument, uninstrument
from coordq.testing import InProcessWorker
from coordq.work.process.logs import JSONFormatter, TextFormatter, task_log_fields
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.scraping import scrape
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

TRACE, SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
HEADERS = {"traceparent": f"00-{TRACE}-{SPAN}-01", "tracestate": "vendor=1", "baggage": "user=ada"}
SHOP = Path(__file__).parents[2] / "docs/examples/monitoring/shop.py"


# -- while tracing is off ------------------------------------------------------------------------


def test_children_inherit_the_trace_however_they_are_made(client: Client) -> None:
    """A worker without OpenTelemetry must not cut the trace of the services around it."""
    agent, seen = Agent("a"), list[dict[str, str]]()

    @agent.task
    async def child(ctx: Context, item: int = 0) -> list[int]:  # noqa: ARG001 - of a map
        seen.append(dict(ctx.headers))
        return [1]

    @agent.task
    def parent(ctx: Context[Client]) -> dict[str, Any]:
        first = ctx.spawn("child")
        ctx.spawn(child, after=[first], headers={"own": "kept"})
        ctx.client.tasks.enqueue_many([("child", {})] * 2)
        child.enqueue(ctx.client)
        flow = Flow("f")
        flow.map("child", over=flow.task("child"), into="item")
        ctx.client.flows.run(flow)
        ctx.client.bus.publish("news.today", 1)
        return task_log_fields()

    with client.bus.subscribe("news.*") as news, InProcessWorker(client, agent):
        logged = client.tasks.enqueue("parent", headers=HEADERS).result(60)
        wait_until(lambda: len(seen) == 7)
        delivery = news.receive(60)

    assert sorted(seen, key=len) == [HEADERS] * 6 + [HEADERS | {"own": "kept"}]
    assert delivery is not None
    assert delivery.message.trace == HEADERS["traceparent"]
    assert delivery.message.trace_headers == "tracestate=vendor=1&baggage=user=ada"
    assert (logged["trace_id"], logged["span_id"]) == (TRACE, SPAN)


def test_the_line_of_a_failure_names_its_trace(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """It is the line from which somebody goes to look at the trace."""
    agent = Agent("a")

    @agent.task(max_attempts=1)
    async def broken() -> None:
        raise ValueError

    with InProcessWorker(client, agent):
        client.tasks.enqueue("broken", headers=HEADERS)
        wait_until(lambda: client.tasks.list(state="failed"))

    (record,) = [one for one in caplog.records if one.name == "coordq.task"]
    assert f"error: trace_id={TRACE} span_id={SPAN}: task " in TextFormatter().format(record)


@pytest.mark.parametrize("headers", [None, {"traceparent": "junk"}, {"secret": "x"}])
def test_nothing_else_is_inherited(client: Client, headers: dict[str, str] | None) -> None:
    """A task outside a trace costs no more bytes than before."""
    agent = Agent("a")

    @agent.task
    async def parent(ctx: Context) -> Any:
        return await ctx.spawn("child")

    with InProcessWorker(client, agent):
        child = client.tasks.enqueue("parent", headers=headers).result(60)

    assert client.tasks.get(child).spec.headers == {}


@pytest.mark.parametrize("own_id", ["", "of-the-application"])
def test_the_line_of_a_failure_has_a_trace_id(
    client: Client, caplog: pytest.LogCaptureFixture, own_id: str
) -> None:
    """If the application's records have one, `extra=` raises, which cost the task its retries."""
    agent, plain = Agent("a"), logging.getLogRecordFactory()

    @agent.task(backoff=coordq.Backoff.fixed(0.01))
    async def flaky(ctx: Context) -> int:
        return 1 // (ctx.attempt - 1)

    def with_own_id(*args: Any, **options: Any) -> logging.LogRecord:
        record = plain(*args, **options)
        record.trace_id = own_id
        return record

    logging.setLogRecordFactory(with_own_id if own_id else plain)
    try:
        with InProcessWorker(client, agent):
            assert client.tasks.enqueue("flaky", headers=HEADERS).result(60) == 1
    finally:
        logging.setLogRecordFactory(plain)

    (failure,) = [one for one in caplog.records if one.name == "coordq.task"]
    assert vars(failure)["trace_id"] == (own_id or TRACE)


@pytest.mark.parametrize(
    ("variables", "exporters"),
    [
        ({"SERVICE_NAME": "shop"}, []),
        ({"EXPORTER_OTLP_ENDPOINT": "http://c:4318"}, ["otlp_proto_http"]),
        (
            {"TRACES_EXPORTER": "otlp,console", "EXPORTER_OTLP_PROTOCOL": "grpc"},
            ["otlp_proto_grpc", "console"],
        ),
        ({"EXPORTER_OTLP_ENDPOINT": "http://c", "TRACES_EXPORTER": "none"}, []),
        ({"EXPORTER_OTLP_ENDPOINT": "http://c", "SDK_DISABLED": "TRUE"}, []),
        ({"TRACES_EXPORTER": "otlp", "PYTHON_DISABLED_INSTRUMENTATIONS": "redis, coordq"}, []),
    ],
)
def test_the_standard_variables_decide(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], exporters: list[str]
) -> None:
    """They mean what they mean for other libraries."""
    for name, value in variables.items():
        monkeypatch.setenv(f"OTEL_{name}", value)

    assert (settings.trace_exporters() if settings.wants_traces() else []) == exporters


# -- with the SDK --------------------------------------------------------------------------------


@pytest.fixture
def spans() -> Iterator[Any]:
    """Turns tracing on; `spans()` returns those that have ended."""
    pytest.importorskip("opentelemetry.sdk")
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrument(provider)
    yield exporter.get_finished_spans
    uninstrument()


def test_each_attempt_is_a_span_under_the_producer(client: Client, spans: Any) -> None:
    """A failed one has the error, and a handler's log lines name its span."""
    agent, lines = Agent("billing"), list[dict[str, Any]]()

    @agent.task(backoff=coordq.Backoff.fixed(0.01))
    async def charge(ctx: Context) -> None:
        lines.append(json.loads(JSONFormatter().format(logging.makeLogRecord({"name": "app"}))))
        if ctx.attempt == 1:
            raise ConnectionError("no answer")

    with InProcessWorker(client, agent):
        client.tasks.run("charge", wait_timeout=60)

    (send,) = [one for one in spans() if one.name == "send charge"]
    failed, succeeded = [one for one in spans() if one.name == "process charge"]
    assert send.attributes["messaging.operation.name"] == "enqueue"
    assert send.attributes["messaging.message.id"] == failed.attributes["messaging.message.id"]
    assert {one.parent.span_id for one in (failed, succeeded)} == {send.context.span_id}
    assert (failed.attributes["error.type"], failed.status.is_ok) == ("ConnectionError", False)
    assert "raise ConnectionError" in failed.events[0].attributes["exception.stacktrace"]
    assert (succeeded.attributes["coordq.attempt"], succeeded.status.is_ok) == (2, True)
    assert lines[1]["span_id"] == f"{succeeded.context.span_id:016x}"


@pytest.mark.parametrize("name", ["awaiting", "blocking"])
def test_each_attempt_of_a_step_has_a_span_and_a_replay_has_none(
    client: Client, spans: Any, name: str
) -> None:
    """Costs are added up from them. What the step does is below it, and secrets stay out."""
    agent = Agent("a")

    def call(token: SecretStr) -> str:
        ctx = coordq.current_context()
        ctx.spend(7)
        if ctx.attempt == 1:
            raise ConnectionError(token.get_secret_value())
        return str(task_log_fields()["span_id"])

    @agent.task(backoff=coordq.Backoff.fixed(0))
    async def awaiting(ctx: Context, token: SecretStr) -> str:
        span_id = await ctx.step("call 7", call, token)
        return span_id * (1 // (ctx.attempt - 1))

    @agent.task(backoff=coordq.Backoff.fixed(0))
    def blocking(ctx: Context[Client], token: SecretStr) -> str:
        span_id = ctx.step.options(timeout=60)("call 7", call, token)
        return span_id * (1 // (ctx.attempt - 1))

    with InProcessWorker(client, agent):
        inner_span_id = client.tasks.enqueue(name, {"token": "hunter2-hunter2"}).result(60)

    failed, succeeded = [one for one in spans() if one.name == "step call"]
    runs = {one.context.span_id for one in spans() if one.name == f"process {name}"}
    assert {failed.parent.span_id, succeeded.parent.span_id} <= runs
    assert inner_span_id == f"{succeeded.context.span_id:016x}"
    assert failed.attributes["error.type"] == "ConnectionError"
    assert "hunter2" not in failed.to_json()
    facts = ("step", "step_attempt", "step_cost", "outcome")
    assert [succeeded.attributes[f"coordq.{fact}"] for fact in facts] == [
        "call 7#1",
        2,
        7,
        "succeeded",
    ]


def test_the_span_of_a_retried_step_names_it(client: Client, spans: Any) -> None:
    """The task's own attempt stays 1, so it would not explain the second span."""
    agent = Agent("a")

    @agent.task(backoff=coordq.Backoff.fixed(0))
    async def flaky(ctx: Context) -> float:
        return await ctx.step("divide", lambda: 1 / (ctx.attempt - 1))

    with InProcessWorker(client, agent):
        flaky.enqueue(client).result(60)

    failed, succeeded = [one.attributes for one in spans() if one.name.startswith("process")]
    assert (failed["coordq.step"], failed["coordq.step_attempt"]) == ("divide#1", 1)
    assert (failed["error.type"], succeeded["coordq.attempt"]) == ("ZeroDivisionError", 1)


def test_concurrent_callers_keep_their_own_traces(url: str, spans: Any) -> None:
    """The async client sends their tasks in one call."""

    async def enqueue_all() -> dict[str, str]:
        async with coordq.connect_async(url) as client:
            handles = await asyncio.gather(*(client.tasks.enqueue("job") for _ in range(20)))
            return {one.id: (await one.describe()).spec.headers["traceparent"] for one in handles}

    stored = asyncio.run(enqueue_all())

    assert len(spans()) == 20
    for span in spans():
        assert f"{span.context.span_id:016x}" in stored[span.attributes["messaging.message.id"]]


def test_a_refused_task_marks_its_span(client: Client, spans: Any) -> None:
    """The error has coordq's code. A context that the caller gives is not replaced."""
    client.queues.set("default", max_backlog=1)
    first = client.tasks.enqueue("job", headers=HEADERS)
    with raises_code("queue-full"):
        client.tasks.enqueue("job", on_full="reject")

    assert first.describe().spec.headers == HEADERS
    assert spans()[1].attributes["error.type"] == "queue-full"


@contextmanager
def with_baggage(**values: str) -> Iterator[None]:
    from opentelemetry import baggage, context

    filled = context.get_current()
    for name, value in values.items():
        filled = baggage.set_baggage(name, value, filled)
    token = context.attach(filled)
    try:
        yield
    finally:
        context.detach(token)


def current_baggage() -> dict[str, object]:
    from opentelemetry import baggage

    return dict(baggage.get_all())


def test_baggage_reaches_tasks_flows_and_listeners(client: Client, spans: Any) -> None:
    """It is larger than the headers that a caller may give, and grows on the way."""
    agent, seen = Agent("a"), list[dict[str, object]]()
    sent = {"user": "Zoë & Ada, 100 %", "first": "x" * 3000, "second": "y" * 3000}

    @agent.task
    async def child() -> None:
        seen.append(current_baggage())

    @agent.on("news.*")
    def listener() -> None:
        seen.append(current_baggage())

    @agent.task(max_attempts=3)
    def parent(ctx: Context[Client]) -> None:
        with with_baggage(step="2"):
            ctx.spawn(child)
            ctx.client.tasks.enqueue_many([("child", {})] * 2)
            flow = Flow("f")
            flow.task("child", after=flow.task("child"))
            ctx.client.flows.run(flow)
            ctx.publish("news.today", {})

    with with_baggage(**sent):
        handle = client.tasks.enqueue("parent")  # before its options are declared
    with InProcessWorker(client, agent):
        handle.result(60)
        wait_until(lambda: len(seen) == 6)

    assert seen == [sent | {"step": "2"}] * 6
    assert [span.name for span in spans()].count("send child") == 2


@pytest.mark.usefixtures("spans")
def test_the_tasks_of_a_batch_keep_their_own_baggage(client: Client) -> None:
    """The batch runs in the span of one of them, whose user must not be given to the others."""
    agent = Agent("a")

    @agent.task(batch=coordq.Batch(size=2, delay=60))
    async def several(ctx: Context, user: list[str]) -> list[Any]:
        for task, name in zip(ctx.tasks, user, strict=True):
            await task.publish("news.today", name)
        return [current_baggage()] * 2

    handles = []
    for user in ("ada", "bob"):
        with with_baggage(user=user):
            handles.append(client.tasks.enqueue("several", {"user": user}))
    with client.bus.subscribe("news.*") as news, InProcessWorker(client, agent):
        assert [handle.result(60) for handle in handles] == [{}, {}]
        for _ in handles:
            delivery = news.receive(60)
            assert delivery is not None
            assert delivery.message.trace_headers == f"baggage=user={delivery.message.body}"


@pytest.mark.usefixtures("spans")
def test_the_configured_propagator_decides(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The one here has a header of its own and no limit, so coordq's limit applies."""
    from opentelemetry import propagate
    from opentelemetry.baggage.propagation import W3CBaggagePropagator

    class Unlimited(W3CBaggagePropagator):
        _BAGGAGE_HEADER_NAME = "x-context"
        _MAX_HEADER_LENGTH = _MAX_PAIR_LENGTH = 100_000

    agent, default = Agent("a"), propagate.get_global_textmap()
    agent.task(current_baggage)
    propagate.set_global_textmap(Unlimited())
    try:
        with with_baggage(user="ada"):
            small = client.tasks.enqueue("current_baggage")
        with with_baggage(user="x" * 9000):
            large = client.tasks.enqueue("current_baggage")
        with InProcessWorker(client, agent):
            assert (small.result(60), large.result(60)) == ({"user": "ada"}, {})
    finally:
        propagate.set_global_textmap(default)

    assert set(small.describe().spec.headers) == {"traceparent", "x-context"}
    assert set(large.describe().spec.headers) == {"traceparent"}
    assert caplog.text.count("the baggage is not passed on") == 1


def test_the_fleet_check_makes_no_spans(shell: Shell, spans: Any) -> None:
    """It may run every minute, and each of its messages would be a trace."""
    shell("fleet", "check")

    assert not spans()


class OTLPReceiver(ThreadingHTTPServer):
    """Takes spans by OTLP over HTTP, as a collector does."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _ExportHandler)
        self.spans: list[Any] = []


class _ExportHandler(BaseHTTPRequestHandler):
    server: OTLPReceiver

    def do_POST(self) -> None:
        from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as service

        body = self.rfile.read(int(self.headers["Content-Length"]))
        for resource in service.ExportTraceServiceRequest.FromString(body).resource_spans:
            self.server.spans += [one for scope in resource.scope_spans for one in scope.spans]
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def exported(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """The spans of all processes that are started afterwards. They get only the variables."""
    pytest.importorskip("opentelemetry.exporter.otlp.proto.http")
    with OTLPReceiver() as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        monkeypatch.setenv(
            "OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{receiver.server_port}"
        )
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "600000")  # so only the exit sends them
        yield receiver.spans
        receiver.shutdown()


def outline(spans: list[Any]) -> set[str]:
    """The path from the root to each span, by what was sent and what ran. Checks for one trace."""
    by_id = {span.span_id: span for span in spans}
    assert len({span.trace_id for span in spans}) == 1

    def path(span: Any) -> str:
        attributes = {one.key: one.value.string_value for one in span.attributes}
        operation = attributes.get("messaging.operation.name")
        word = attributes["coordq.task.name"] if operation == "process" else operation
        above = f"{path(by_id[span.parent_span_id])} > " if span.parent_span_id else ""
        return f"{above}{word or span.name}"

    return set(map(path, spans))


AGENTS = """
from coordq import Agent, Context, Flow

agent, support = Agent("front"), Agent("support", interests="refunds of orders")

@agent.task
async def order(ctx: Context) -> None:
    await ctx.spawn("isolated")
    flow = Flow("delivery")
    flow.task("ship", after=flow.task("pack"))
    await ctx.client.flows.run(flow)

@agent.task(isolation="process")
def isolated(ctx: Context) -> None:
    ctx.publish("orders.new", {"number": 1})

@agent.task
def pack() -> None: ...

@agent.task
async def ship(ctx: Context) -> None:
    session = await ctx.client.sessions.open("delay", participants=["support"], agent="front")
    await session.say({"text": "late"})

@agent.on("orders.new")
async def on_order(ctx: Context, number: int) -> None:
    await ctx.client.bus.route("refunds of orders", {"text": "refund"})

@support.on()
async def answer(ctx: Context, text: str) -> None:
    await ctx.client.tasks.enqueue("done", queue="done")
"""
APPLICATION = """
import sys, coordq
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

client = coordq.connect(sys.argv[1])
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
with trace.get_tracer("web").start_as_current_span("request"):
    client.tasks.enqueue("order")
"""


@pytest.mark.long
def test_one_trace_runs_through_all_processes(
    client: Client, url: str, exported: list[Any], new_worker: NewWorker, tmp_path: Path
) -> None:
    """An application, a worker and an isolated process export by OTLP; no span lacks its parent."""
    (tmp_path / "agents.py").write_text(AGENTS)
    worker = new_worker(targets=(str(tmp_path / "agents.py"),))
    wait_until(lambda: len(client.agents.list()) == 2)
    subprocess.run([sys.executable, "-c", APPLICATION, url], check=True)
    wait_until(lambda: len(client.tasks.list(queue="done")) == 2)
    assert worker.stop() == 0

    order = "request > enqueue > order"
    listener = f"{order} > spawn > isolated > isolated > publish > @front.on_order"
    assert outline(exported) >= {
        f"{order} > run_flow > pack",
        f"{order} > run_flow > ship > say > @support.answer > enqueue",
        f"{listener} > route",
        f"{listener} > publish > @support.answer > enqueue",
    }
    (route,) = [span for span in exported if span.name == "route"]
    names = {f"coordq.routing.{name}" for name in ("route", "rule", "score", "cache_hit")}
    assert {one.key for one in route.attributes} == names


@pytest.mark.long
def test_the_example_of_the_guides(url: str, exported: list[Any], new_worker: NewWorker) -> None:
    """The command line starts the trace, and the worker's log and metrics are as the pages say."""
    worker = new_worker(targets=(str(SHOP),), health_port=0)
    words = ("enqueue", "checkout", "order=7", "--wait", "--url", url)
    subprocess.run([sys.executable, "-m", "coordq", *words], check=True)
    worker.wait_for("shipping order 7")
    runs = "coordq_task_runs_total"
    wait_until(lambda: scrape(worker)(runs, task="checkout", outcome="succeeded") == 1)
    worker.stop()

    assert outline(exported) >= {
        "enqueue > checkout > spawn > charge",
        "enqueue > checkout > publish > @shop.ship",
    }
    logged = re.search(r"\(charge\) trace_id=(\w+) span_id=(\w+): charging order 7", worker.log())
    assert logged is not None
    assert logged.groups() in [(one.trace_id.hex(), one.span_id.hex()) for one in exported]


HANGING_EXPORT = """
import threading
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from coordq import Agent
from coordq.integrations.opentelemetry import instrument

class Hanging(SpanExporter):
    def export(self, spans):
        threading.Event().wait()

provider, agent = TracerProvider(), Agent("a")
provider.add_span_processor(BatchSpanProcessor(Hanging()))
instrument(provider)

@agent.task(isolation="process")
def isolated() -> int:
    return 1
"""


@pytest.mark.long
def test_a_collector_that_hangs_holds_up_no_task_and_no_worker(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """An isolated task that sent its spans before its result would run into its timeout."""
    pytest.importorskip("opentelemetry.sdk")
    (tmp_path / "agents.py").write_text(HANGING_EXPORT)
    worker = new_worker(targets=(str(tmp_path / "agents.py"),))

    assert client.tasks.run("isolated", wait_timeout=60) == 1
    assert worker.stop() == 0


def test_variables_that_the_sdk_refuses_stop_nothing(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The SDK raises ValueError for a queue that is smaller than its default batch."""
    pytest.importorskip("opentelemetry.sdk")
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "console")
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", "100")
    words = [sys.executable, "-m", "coordq", "enqueue", "job", "--url", url]

    done = subprocess.run(words, capture_output=True, text=True, check=True)

    assert "no spans are exported" in done.stderr

"""The options and arguments that applications bring along from Celery."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr
from pydantic_core import to_json

from coordq import Agent, Flow, SyncContext, get_client
from coordq.errors import InvalidArguments, InvalidOption
from coordq.testing import InlineRunner
from coordq.work.tasks.options.table import NAMES, OPTIONS, UNSET_BY_NONE, TaskOptions


@pytest.mark.parametrize(
    ("option", "advice"),
    [("base", "coordq.Middleware"), ("bind", "ctx: Context"), ("time_limit", "use 'timeout'")],
)
def test_an_option_of_celery_is_translated(option: str, advice: str) -> None:
    """The most similar names, `id` and `limits`, mean something else."""
    with pytest.raises(InvalidOption, match=advice):
        TaskOptions().merge(**{option: 1})


@pytest.mark.parametrize(
    "option",
    [
        *("retry_kwargs", "retry_jitter", "throws", "compression", "track_started", "trail"),
        *("on_failure", "task_id", "link", "link_error", "soft_time_limit"),
    ],
)
def test_the_options_of_real_applications_get_advice(option: str) -> None:
    """A list of all our options does not tell whether there is a counterpart."""
    with pytest.raises(InvalidOption, match=f"'{option}': .*(use |not supported|leave it out)"):
        TaskOptions().merge(**{option: 1})


@pytest.mark.integration
def test_none_is_the_default_of_an_option() -> None:
    """Applications take their queues and limits from settings that may not be set."""
    assert TaskOptions().merge(**dict.fromkeys(NAMES)) == TaskOptions()
    unset: dict[str, Any] = dict.fromkeys(UNSET_BY_NONE & {*NAMES})
    declarable: dict[str, Any] = {name: None for name in NAMES if OPTIONS[name].declarable}
    defaults: Any = declarable | {"queue": "mail"}
    agent = Agent("shop", task_defaults=defaults)

    def send() -> None: ...

    task = agent.task(**declarable)(send)

    @agent.task
    def parent(ctx: SyncContext) -> None:
        ctx.wait_for(ctx.spawn(task, **unset))
        ctx.wait_for(ctx.spawn("send", **unset))

    with InlineRunner():
        client = get_client()
        task.options(**dict.fromkeys(NAMES), depends_on=None).delay()
        client.tasks.enqueue("send", **unset, depends_on=None)
        client.tasks.enqueue_many([task.item(), ("send", {})], **unset)
        parent.delay()
        flow = Flow("both", **unset)
        flow.group(task, "send", **unset)
        client.flows.run(flow)
        sent = client.tasks.list(name="send", state="succeeded")
    assert [one.spec.queue for one in sent] == ["mail"] * 8


@dataclass
class Upload:
    path: Path
    password: SecretStr | None = None
    suffix: str = field(init=False, default="")

    def __post_init__(self) -> None:
        self.suffix = self.path.suffix


@Agent("documents").task(check_hints=False)
def consume(upload: Upload, more: list[Upload] | None = None) -> None: ...


@pytest.mark.parametrize("upload", [Upload(Path("a.pdf"), SecretStr("x")), None, 7, {"path": "a"}])
def test_an_unchecked_hint_restores_a_dataclass(upload: Any) -> None:
    """Such arguments were pickled. The hint may still be wrong."""
    more = [Upload(Path("b.txt"))]
    _, arguments, options = consume.item(upload, more)
    assert consume.handler.bind_json(to_json(arguments)) == {"upload": upload, "more": more}
    assert options["headers"] == {"coordq-secrets": "password"}


def test_a_dataclass_that_would_arrive_changed_is_refused() -> None:
    """Not checking hints must not lose data."""
    upload = Upload(Path("a.pdf"))
    upload.suffix = "edited"
    with pytest.raises(InvalidArguments, match="upload"):
        consume.item(upload)


@pytest.mark.parametrize(
    "arguments", [{"numbers": {7: 1}}, {"ids": {7}}, {"data": b"x"}, {"path": Path("a")}], ids=str
)
def test_the_error_says_why_a_correct_hint_has_no_effect(arguments: dict[str, Any]) -> None:
    """Advice to add a hint does not help somebody who has one."""

    def restore(
        numbers: dict[int, int] | None = None,
        ids: set[int] | None = None,
        data: bytes = b"",
        path: Path | None = None,
    ) -> None: ...

    with pytest.raises(InvalidArguments, match="only with check_hints=True"):
        Agent("a").task(check_hints=False)(restore).item(**arguments)
    Agent("a").task(check_hints=True)(restore).item(**arguments)

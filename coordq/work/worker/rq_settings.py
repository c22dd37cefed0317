"""The settings of a worker that runs RQ's jobs: the options of `coordq rq worker`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from coordq.base.number_validation import check_range
from coordq.errors import InvalidOption
from coordq.work.tasks.options.spec import MAX_CRASHES

ATTEMPTS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class RQSettings:
    """How a worker runs RQ's jobs. Classes and functions are dotted paths; "" is RQ's default."""

    queues: tuple[str, ...]
    """The RQ queue names, in order of priority."""
    fair: bool = False
    """Whether to serve the queues round-robin instead of by priority."""
    attempts: int = MAX_CRASHES
    """The maximum number of times a job is started if its process or worker keeps dying."""
    serializer: str = ""
    """`json`, `pickle` or a dotted path. Nothing is unpickled unless the serializer is pickle."""
    job_class: str = ""
    queue_class: str = ""
    worker_class: str = ""
    exception_handlers: tuple[str, ...] = ()
    preload: tuple[str, ...] = ()
    """Modules that are imported once, before the first job."""
    result_ttl_s: int = 500
    """How long results are kept if a job sets no `result_ttl`. -1 means forever."""
    django: str = ""
    """The Django project's settings module. It must match DJANGO_SETTINGS_MODULE."""
    flask: str = ""
    """A Flask application, as for `flask --app`."""

    def check(self) -> None:
        """Raises InvalidOption for invalid settings."""
        if not self.queues or not all(self.queues):
            raise InvalidOption(
                "A queue has no name. Name them as in `coordq rq worker high default`.", option="rq"
            )
        if self.django and self.flask:
            raise InvalidOption("Give only one of --django and --flask.", option="rq")
        check_range("--attempts", self.attempts, 1, ATTEMPTS_MAX)
        check_range("--result-ttl", self.result_ttl_s, -1, 2**31)

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> RQSettings:
        """Rebuilds settings from `dataclasses.asdict`, converting JSON lists back to tuples."""
        tuples = {name: tuple(value) for name, value in fields.items() if isinstance(value, list)}
        return cls(**{**fields, **tuples})

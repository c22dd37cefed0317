"""The settings of a worker that runs RQ's jobs: the options of `coordq rq worker`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from coordq.base.number_validation import check_range
from coordq.errors import InvalidOption
from coordq.work.tasks.spec import MAX_CRASHES

ATTEMPTS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class RQSettings:
    """How a worker runs RQ's jobs. Classes and functions are dotted paths; "" is RQ's default."""

    queues: tuple[str, ...]
    """RQ's names. The first one is emptied first."""
    fair: bool = False
    """Take from the queues in turn."""
    attempts: int = MAX_CRASHES
    """How often a job is started at most if its process or its worker dies."""
    serializer: str = ""
    """`json`, `pickle` or a path. With any but pickle, nothing is unpickled."""
    job_class: str = ""
    queue_class: str = ""
    worker_class: str = ""
    exception_handlers: tuple[str, ...] = ()
    preload: tuple[str, ...] = ()
    """Modules that are imported once, before the first job."""
    result_ttl_s: int = 500
    """How long results are kept, of jobs that do not say; -1: for ever."""
    django: str = ""
    """The settings module of a Django project, which DJANGO_SETTINGS_MODULE must name too."""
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
        """Rebuilds settings from `dataclasses.asdict`, even if JSON has made lists of tuples."""
        tuples = {name: tuple(value) for name, value in fields.items() if isinstance(value, list)}
        return cls(**{**fields, **tuples})

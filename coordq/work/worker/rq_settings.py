"""The settings of a worker that runs RQ's jobs: the options of `coordq rq worker`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from coordq.base.number_validation import check_range
from coordq.engine.codes import CRASHES
from coordq.errors import InvalidOption
from coordq.work.process.settings import option

ATTEMPTS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class RQSettings:
    """How a worker runs RQ's jobs. Classes and functions are dotted paths; "" is RQ's default."""

    queues: tuple[str, ...]
    """The RQ queue names, in order of priority."""
    django: str = option(
        "--django SETTINGS",
        "Set up this django-rq project. Default: DJANGO_SETTINGS_MODULE.",
        default="",
    )
    """It must match DJANGO_SETTINGS_MODULE."""
    flask: str = option(
        "--flask APP", "Run jobs in this Flask-RQ application. Default: FLASK_APP.", default=""
    )
    preload: tuple[str, ...] = option(
        "--preload MODULE", "Import this module once, before the first job.", default=()
    )
    fair: bool = option("--fair", "Take from the queues in turn (round robin).", default=False)
    attempts: int = option(
        "--attempts N", "Start a job at most N times if it is killed.", default=CRASHES.MAX
    )
    serializer: str = option(
        "--serializer -S PATH", "json, or a dotted path. Default: pickle.", default=""
    )
    """Nothing is unpickled unless the serializer is pickle."""
    exception_handlers: tuple[str, ...] = option(
        "--exception-handler PATH", "A function that is called when a job fails.", default=()
    )
    job_class: str = option("--job-class -j PATH", "A subclass of RQ's Job.", default="")
    queue_class: str = option("--queue-class PATH", "A subclass of RQ's Queue.", default="")
    worker_class: str = option(
        "--worker-class -w PATH", "Such as rq.SimpleWorker, which does not fork.", default=""
    )
    result_ttl_s: int = option(
        "--result-ttl SECONDS",
        "How long results are kept if a job sets no result_ttl.",
        default=500,
    )
    """-1 means forever."""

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

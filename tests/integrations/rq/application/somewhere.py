"""The functions that the examples in RQ's documentation enqueue, but do not define."""

from __future__ import annotations

from redis import Redis
from rq.job import Job


def echo(*args: object, **kwargs: object) -> str:
    return f"{args} {kwargs}"


def div_by_zero() -> None:
    raise ZeroDivisionError


def note_callback(job: Job, connection: Redis, *_outcome: object) -> None:
    connection.incr(f"callbacks:{job.id}")


report_success = report_failure = report_stopped = note_callback
count_words_at_url = say_hello = say_nothing = sleep_for_10_seconds = really_really_slow = echo
my_func = my_function = my_task = mytask = some_func = urgent_task = non_urgent_task = echo
generate_report = send_report = send_email = send_welcome_email = echo
bar = baz = foo_job = echo
foo = "somewhere.echo"  # one example enqueues it, and another passes it as an argument

import functools
from collections.abc import Callable
from typing import Any

import coordq

agent = coordq.Agent(
    "library",
    task_defaults={"queue": "library", "max_attempts": 1},
    qualified_names=True,
)


def shout(function: Callable[..., str]) -> Callable[..., str]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> str:
        return function(*args, **kwargs).upper()

    return wrapper


@agent.task
@shout
def send_reminders(subject: str, *reader_ids: int) -> str:
    return f"{subject}: {len(reader_ids)} readers"


@agent.task(check_hints=False)
def renew(loan_id: str) -> str:  # its callers have always passed a number
    return f"renewed {loan_id!r}"


if __name__ == "__main__":
    print(send_reminders.name)
    print(send_reminders.delay("Overdue", 4, 7, 9).result(timeout=60))
    print(renew.delay(12).result(timeout=60))  # type: ignore[arg-type]

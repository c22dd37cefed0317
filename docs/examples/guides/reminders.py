from datetime import UTC, datetime, timedelta

import coordq

agent = coordq.Agent("reminders")


@agent.task
def remind(text: str) -> str:
    return f"Reminder: {text}"


if __name__ == "__main__":
    soon = remind.options(delay=0.5).delay("the tea is ready")
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    later = remind.options(at=tomorrow).delay("water the plants")

    print(soon.result(timeout=60))
    print(later.describe().state)

from coordq import Agent

agent = Agent("newsletter")


@agent.task(queue="mail", max_attempts=3)
def send_issue(to: str, number: int = 1) -> str:
    """Sends one issue of the newsletter."""
    return f"sent issue {number} to {to}"

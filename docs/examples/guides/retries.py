import coordq
from coordq.errors import TaskFailed

agent = coordq.Agent("payments")


@agent.task(max_attempts=5, backoff=coordq.Backoff(base=0.1), no_retry_on=ValueError)
def charge(ctx: coordq.SyncContext, cents: int) -> str:
    if cents <= 0:
        raise ValueError("the amount must be positive")
    if ctx.attempt < 3:
        raise ConnectionError("the bank does not answer")
    return f"charged {cents} cents in attempt {ctx.attempt}"


if __name__ == "__main__":
    print(charge.delay(500).result(timeout=60))
    try:
        charge.delay(-1).result(timeout=60)
    except TaskFailed as error:
        print(error)

import coordq

# Like Huey and arq, these tasks are not retried after an exception unless they ask for it.
agent = coordq.Agent("shop", task_defaults={"retry_on": (), "result_ttl": "1h"})


@agent.task(max_attempts=3, timeout=300)
async def fetch_price(ctx: coordq.Context, product: str) -> int:
    if ctx.attempt == 1:
        raise coordq.Retry(after=0.1)
    return {"tea": 450}[product]


@agent.task(schedule={"cron": "0 3 * * *"})
def clean_up() -> str:
    return "cleaned up"


if __name__ == "__main__":
    print(clean_up())  # a direct call runs here, and not in a worker
    handle = fetch_price.options(delay=0.1, unique="price:tea").delay("tea")
    print(handle.result(timeout=60))

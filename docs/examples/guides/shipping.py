import coordq
from coordq.errors import FlowFailed

agent = coordq.Agent("shipping")


@agent.task(max_attempts=1)
def live_price(city: str) -> int:
    raise ConnectionError("the carrier is down")


@agent.task
def flat_price(city: str) -> int:
    return 5


@agent.task
def quote(price: int) -> str:
    return f"shipping costs {price} euros"


if __name__ == "__main__":
    with coordq.connect() as client:
        for fallback in ([], [flat_price]):
            flow = coordq.Flow("quote")
            price = flow.task(live_price, {"city": "Oslo"}, fallback=fallback)
            flow.task(quote, {"price": price})
            handle = client.flows.run(flow)
            try:
                print(handle.result(timeout=60))
            except FlowFailed:
                print("failed:", handle.describe().cause)

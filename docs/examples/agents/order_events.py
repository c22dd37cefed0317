from dataclasses import dataclass

import coordq

agent = coordq.Agent("bookkeeper")


@dataclass
class Order:
    number: int


@agent.on("orders.paid")
@agent.on("orders.refunded")
async def book(event: Order) -> str:
    return f"booked {event}"


if __name__ == "__main__":
    for topic in ["orders.paid", "orders.refunded"]:
        print(coordq.get_client().bus.ask(topic, Order(7), timeout=60))

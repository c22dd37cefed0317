import coordq

store = coordq.Agent("store")
billing = coordq.Agent("billing")


@store.on("orders.created")  # a topic
async def reserve(ctx: coordq.Context, order: int, item: str) -> None:
    cents = await ctx.ask("billing", item, timeout=60)
    await ctx.publish("orders.reserved", {"order": order, "cents": cents})


@billing.on()  # the agent's mailbox
async def quote(body: str) -> int:
    return {"tea": 450, "cup": 900}[body]


if __name__ == "__main__":
    with coordq.connect() as client, client.bus.subscribe("orders.reserved") as reserved:
        client.bus.publish("orders.created", {"order": 17, "item": "tea"})
        if delivery := reserved.receive(timeout=60):
            print(delivery.message.sender, "published", delivery.body)
            delivery.ack()
        print("A cup costs", client.bus.ask("billing", "cup", timeout=60))
        recent = [copy.message for copy in client.bus.recent("billing")]
        print("Billing was asked for", [one.body for one in recent if one.kind == "ask"])

import coordq

with coordq.connect() as client:
    client.bus.add_group(coordq.ConsumerGroup("billing", ("orders.*",)))
    client.bus.set_channel_capacity("orders.created", max_entries=100, max_bytes=2**20)

    with client.bus.subscribe("orders.*", group="shipping") as shipping:
        try:
            for number in range(200):
                client.bus.publish("orders.created", {"number": number}, on_full="reject")
                if delivery := shipping.receive():
                    delivery.ack()
        except coordq.errors.ChannelFull as error:
            print(error.facts["group"], "is behind")

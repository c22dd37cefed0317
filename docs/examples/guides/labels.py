import coordq

agent = coordq.Agent("printer")


@agent.task
def print_label(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    for tenant, orders in [("megacorp", 4), ("bakery", 2)]:
        for order in range(1, orders + 1):
            print_label.options(tenant=tenant).delay(f"{tenant} {order}")

import coordq

agent = coordq.Agent("ledger")
booked: list[str] = []


@agent.task(backoff=coordq.Backoff.fixed(0.2))
async def book(ctx: coordq.Context, entry: str) -> list[str]:
    if entry == "deposit" and ctx.attempt == 1:
        raise ConnectionError("the bank does not answer")
    booked.append(entry)
    return booked


if __name__ == "__main__":
    with coordq.connect() as client:
        client.limits.set("account", ordered=True)
        for entry in ["open", "deposit", "withdraw"]:
            last = book.options(limits=["account:17"]).enqueue(client, entry)
        print(last.result(timeout=60))

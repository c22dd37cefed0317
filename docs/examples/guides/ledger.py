import coordq

agent = coordq.Agent("ledger")
booked: dict[int, list[str]] = {}


@agent.task(limits=["account:{tenant}:{account}"], backoff=coordq.Backoff.fixed(0.2))
async def book(ctx: coordq.Context, account: int, entry: str) -> list[str]:
    if entry == "deposit" and ctx.attempt == 1:
        raise ConnectionError("the bank does not answer")
    booked.setdefault(account, []).append(entry)
    return booked[account]


if __name__ == "__main__":
    coordq.get_client().limits.set("account", ordered=True)
    for entry in ["open", "deposit", "withdraw"]:
        last = book.options(tenant="acme").delay(17, entry)
    print(last.result(timeout=60))

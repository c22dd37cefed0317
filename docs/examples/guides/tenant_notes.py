import coordq

agent = coordq.Agent("clerk")


@agent.task
def learn(ctx: coordq.SyncContext) -> None:
    ctx.memory.add(f"The contract of {ctx.tenant} ends in May", scope="agent")
    ctx.memory.add("A contract needs two signatures", scope="global")  # for all tenants


@agent.task
def recall(ctx: coordq.SyncContext) -> list[str]:
    return sorted(f"{entry.scope}: {entry.content}" for entry in ctx.memory.search("contract"))


if __name__ == "__main__":
    learn.options(tenant="acme").delay().result(timeout=60)
    for tenant in ["acme", "globex"]:
        print(tenant, recall.options(tenant=tenant).delay().result(timeout=60))

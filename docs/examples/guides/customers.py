import coordq

agent = coordq.Agent("profiles")


@agent.task(unique="user:{user_id}", limits=["user:{tenant}:{user_id}"])
def refresh_profile(ctx: coordq.SyncContext, user_id: int) -> None:
    print(f"refreshing user {user_id} of {ctx.tenant}", flush=True)


if __name__ == "__main__":
    coordq.get_client().limits.set("user", concurrency=1)
    for tenant in ["acme", "globex", "acme"]:
        handle = refresh_profile.options(tenant=tenant).delay(42)
        outcome = "enqueued" if handle.created else "already waiting"
        print(tenant, outcome, handle.describe().spec.limits)

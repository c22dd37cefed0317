import coordq

agent = coordq.Agent("exporter")


@agent.task
def export(ctx: coordq.SyncContext, pages: int) -> None:
    for page in range(ctx.state or 1, pages + 1):
        if page == 3 and ctx.attempt == 1:
            raise ConnectionError("the database went away")
        ctx.log(f"page {page} in attempt {ctx.attempt}")
        ctx.checkpoint(page + 1)


if __name__ == "__main__":
    with coordq.connect() as client:
        handle = export.enqueue(client, pages=4)
        handle.result(timeout=60)
        print(*client.tasks.logs(handle.id), sep="\n")

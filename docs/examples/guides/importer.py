import coordq

agent = coordq.Agent("importer")


@agent.task
def import_files(ctx: coordq.SyncContext, files: list[str]) -> None:
    for done, file in enumerate(files, start=1):
        ctx.log(f"imported {file}")
        ctx.progress(done, len(files), "importing")


if __name__ == "__main__":
    with coordq.connect() as client:
        handle = import_files.enqueue(client, ["north.csv", "south.csv"])
        handle.result(timeout=60)
        print(client.tasks.progress(handle.id))
        print(client.tasks.logs(handle.id))

from collections.abc import Mapping
from typing import Any

import coordq


class AuditTrail(coordq.Middleware):
    def before_enqueue(self, task: coordq.OutgoingTask) -> None:
        task.set_header("user", "ada")

    def before_run(self, ctx: coordq.Context, args: Mapping[str, Any]) -> None:
        ctx.log(f"{ctx.headers.get('user')} runs {ctx.name} with {args}")


agent = coordq.Agent("accounts", middleware=[AuditTrail()])


@agent.task
def close_account(ctx: coordq.SyncContext, number: int) -> None:
    ctx.log(f"closed account {number}")


if __name__ == "__main__":
    with coordq.connect() as client:
        handle = close_account.enqueue(client, 17)
        handle.result(timeout=60)
        print(*client.tasks.logs(handle.id), sep="\n")

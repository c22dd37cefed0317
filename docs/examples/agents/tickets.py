import subprocess
from pathlib import Path

import coordq

agent = coordq.Agent("tickets")


def notify(text: str) -> None:
    subprocess.run(["printf", "%s\\n", text], check=True)  # your message to a chat goes here


def write_draft(path: Path, question: str) -> None:
    path.write_text(f"We are looking into: {question}")


@agent.task
def fragile(ctx: coordq.SyncContext, question: str) -> str:
    notify("A ticket was opened.")
    ctx.step("draft", write_draft, Path("draft.txt"), question)
    return Path("draft.txt").read_text()


@agent.task
def durable(ctx: coordq.SyncContext, question: str) -> str:
    ctx.step("notify", notify, "A ticket was opened.")
    with ctx.workspace() as folder:
        ctx.step("draft", write_draft, folder / "draft.txt", question)
        ctx.wait_approval("send")
        return (folder / "draft.txt").read_text()

import subprocess
from pathlib import Path

import coordq

agent = coordq.Agent("website")


def write_page(folder: Path, title: str) -> None:
    (folder / "index.html").write_text(f"<h1>{title}</h1>\n")


def build(folder: Path) -> None:
    subprocess.run("mkdir dist && cp index.html dist", shell=True, cwd=folder, check=True)


@agent.task
def make_site(ctx: coordq.SyncContext, title: str) -> str:
    with ctx.workspace(exclude=["node_modules"]) as folder:
        ctx.step("write", write_page, folder, title)
        ctx.step("build", build, folder)
        ctx.wait_approval("publish")  # The task may continue on another machine.
        return (folder / "dist" / "index.html").read_text()

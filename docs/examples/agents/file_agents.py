import contextlib
import subprocess
from pathlib import Path

from smolagents import OpenAIModel, ToolCallingAgent, tool

import coordq
from coordq.integrations.any_agent import durable_models, durable_tool

agent = coordq.Agent("coder")


def make_coder(root: Path) -> ToolCallingAgent:
    @tool
    @durable_tool
    def shell(command: str) -> str:
        """Runs a shell command.

        Args:
            command: The command.
        """
        done = subprocess.run(
            command, shell=True, cwd=root, capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    return ToolCallingAgent(tools=[shell], model=OpenAIModel("gpt-5-mini"))


@agent.task
def with_argument(ctx: coordq.SyncContext, request: str) -> str:
    with ctx.workspace() as folder, durable_models():
        return str(make_coder(root=folder).run(request))


@agent.task(isolation="process")
def with_working_directory(ctx: coordq.SyncContext, request: str) -> str:
    with ctx.workspace() as folder, contextlib.chdir(folder), durable_models():
        return str(make_coder(root=Path()).run(request))

import asyncio
import codecs
import contextlib
import os
import shlex

import coordq

agent = coordq.Agent("coder")
COMMAND = shlex.split(os.environ["CODING_AGENT"])


async def run_program(ctx: coordq.Context, prompt: str) -> None:
    # The prompt goes to stdin, where the program cannot mistake it for an option.
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*COMMAND, stdin=pipe, stdout=pipe)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(prompt.encode())
        process.stdin.close()
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        while data := await process.stdout.read(4096):
            await ctx.emit(decoder.decode(data))
        if status := await process.wait():
            raise RuntimeError(f"The coding agent has exited with status {status}.")
    finally:
        with contextlib.suppress(ProcessLookupError):  # it has already exited
            process.kill()


@agent.task(timeout="1h", max_attempts=2)
async def code(ctx: coordq.Context, prompt: str, seconds: float = 1800) -> str:
    await ctx.step.options(timeout=seconds)("edit", run_program, ctx, prompt)
    return "finished"

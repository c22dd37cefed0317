"""Stand-ins for a model, a search engine and a publisher. They write each call to `calls.jsonl`.

The model's text differs in each call, as that of a real one does. For the topic "everything" it
never stops searching. With `CRASH_AT=5`, the process is killed in the middle of the fifth call.
"""

import asyncio
import json
import os
import secrets
import signal
from collections.abc import AsyncIterator
from pathlib import Path

from pydantic_ai import ModelMessage
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

CALLS = Path(os.environ.get("CALLS_FILE", "calls.jsonl"))
LEAD_PLAN = ("search", "ask_assistants", "search", "search", "search")
ASSISTANT_PLAN = ("search",)


def record(kind: str, text: str) -> int:
    """Writes down a call, and returns how many of its kind there have been."""
    with CALLS.open("a") as file:
        print(json.dumps([kind, text]), file=file)
    return sum(line.startswith(f'["{kind}"') for line in CALLS.read_text().splitlines())


async def respond(
    messages: list[ModelMessage], info: AgentInfo
) -> AsyncIterator[str | DeltaToolCalls]:
    """Writes a sentence word by word, and calls the next tool of its plan."""
    topic, turn = getattr(messages[0].parts[-1], "content", ""), len(messages) // 2
    words = [f"{word} " for word in f"Thought {secrets.token_hex(4)} about {topic}.".split()]
    number = record("model", "".join(words))
    for word in words:
        yield word
        await asyncio.sleep(0.01)
    if str(number) == os.environ.get("CRASH_AT"):
        await asyncio.sleep(0.3)  # Readers get the words first, and then have to drop them.
        os.kill(os.getpid(), signal.SIGKILL)

    plan = LEAD_PLAN if len(info.function_tools) > 1 else ASSISTANT_PLAN
    if topic == "everything" or plan[turn : turn + 1] == ("search",):
        yield {1: DeltaToolCall("search", json.dumps({"query": topic}))}
    elif turn < len(plan):
        questions = [f"the {part} of {topic}" for part in ("past", "present", "future")]
        yield {1: DeltaToolCall("ask_assistants", json.dumps({"questions": questions}))}


model = FunctionModel(stream_function=respond)


async def search(query: str) -> str:
    """Search the web."""
    record("search", query)
    return f"Three pages mention {query}."


async def publish(draft: str) -> str:
    """Publishes a draft, and returns it with 3 MB of sources."""
    record("publish", draft)
    return f"{draft}\n" + "A source.\n" * 300_000

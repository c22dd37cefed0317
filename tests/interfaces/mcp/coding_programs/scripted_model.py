"""A model that plays several agents. Each is a generator, which yields calls and gets results."""

from __future__ import annotations

import json
from collections.abc import Callable, Generator

from benchmarks.provider import Json, ToolCall, Turn
from tests.interfaces.mcp.coding_programs.programs import Program

type Calls[T] = Generator[ToolCall, str, T]


class Conversation:
    """One run of a program, as its model sees it."""

    def __init__(self, program: Program, script: Callable[[Conversation], Calls[None]]) -> None:
        self.program = program
        self.request: Json = {}
        self.is_complete = False
        self.error: Exception | None = None
        self._calls = script(self)

    def answer(self, request: Json) -> Turn:
        is_first = not self.request
        self.request = request
        try:
            if is_first:
                return "", [next(self._calls)]
            return "", [self._calls.send(self.program.last_result(request))]
        except StopIteration:
            self.is_complete = True
        except Exception as error:  # noqa: BLE001 - the test's own thread raises it
            self.error = error
        return "That is all.", []

    def has_read(self, text: str) -> bool:
        return json.dumps(text.strip())[1:-1] in json.dumps(self.request)

    def call(self, tool: str, /, **arguments: object) -> Calls[Json]:
        """Calls a tool of coordq, which must succeed."""
        assert self.program.offers(self.request, tool), f"{tool} was not offered"
        text = yield self.program.call(self.request, tool, arguments)
        assert "{" in text, f"{tool}: {text}"
        # Some programs put their own words around the answer.
        answer: Json = json.JSONDecoder().raw_decode(text, text.index("{"))[0]
        assert "error" not in answer, f"{tool}: {text}"
        assert not answer.get("isError"), f"{tool}: {text}"
        return answer


class ScriptedModel:
    """Gives each request to the conversation whose prompt it contains."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._conversations: dict[str, Conversation] = {}

    def expect(self, prompt: str, script: Callable[[Conversation], Calls[None]]) -> Conversation:
        self._conversations[prompt] = Conversation(self._program, script)
        return self._conversations[prompt]

    def __call__(self, request: Json) -> Turn:
        if not self._program.is_agent(request):
            return "A title", []
        text = json.dumps(request)
        (prompt,) = [prompt for prompt in list(self._conversations) if prompt in text]
        return self._conversations[prompt].answer(request)

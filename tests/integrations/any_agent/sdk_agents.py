"""The same tool loop on each provider's SDK. It stands for a framework that knows no coordq."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import coordq
from coordq.integrations.any_agent import durable_models, durable_tool

API_KEY = "sk-secret-of-the-test"
Tool = Callable[..., Any]
agent = coordq.Agent("sdks")


def openai_client(url: str, api_key: str = API_KEY, **options: Any) -> Any:
    """Returns a client with the SDK's default retries. Loading certificates would be slow."""
    import openai

    http = openai.DefaultHttpxClient(verify=False, trust_env=False)
    return openai.OpenAI(base_url=url, http_client=http, api_key=api_key, **options)


def async_openai_client(url: str) -> Any:
    import openai

    http = openai.DefaultAsyncHttpxClient(verify=False, trust_env=False)
    return openai.AsyncOpenAI(base_url=url, api_key=API_KEY, http_client=http)


def _use(tools: tuple[Tool, ...], name: str, args: dict[str, Any]) -> Any:
    return next(tool for tool in tools if tool.__name__ == name)(**args)


def _start(prompt: str, system: str) -> list[Any]:
    return [{"role": "system", "content": system}, {"role": "user", "content": prompt}]


def chat(url: str, prompt: str, *tools: Tool, stream: bool = False, system: str = "Help.") -> str:
    """Runs the tools in a thread pool, and passes their errors to the model."""
    messages = _start(prompt, system)

    def use(call: Any) -> Any:
        try:
            result = _use(tools, call.function.name, json.loads(call.function.arguments))
        except Exception as error:  # noqa: BLE001 - as frameworks do
            result = f"error: {error}"
        return {"role": "tool", "tool_call_id": call.id, "content": str(result)}

    with openai_client(url) as client, ThreadPoolExecutor() as pool:
        completions = client.chat.completions
        while True:
            if stream:
                usage = {"include_usage": True}
                with completions.stream(model="m", messages=messages, stream_options=usage) as sse:
                    reply = sse.get_final_completion().choices[0].message
            else:
                reply = completions.create(model="m", messages=messages).choices[0].message
            if not reply.tool_calls:
                return str(reply.content)
            messages += [reply, *pool.map(use, reply.tool_calls, timeout=600)]


async def async_chat(url: str, prompt: str, *tools: Tool, system: str = "Help.") -> str:
    """Runs async tools in parallel, under a timeout, and sync ones on the event loop."""
    messages = _start(prompt, system)

    async def use(call: Any) -> Any:
        result = _use(tools, call.function.name, json.loads(call.function.arguments))
        if asyncio.iscoroutine(result):
            result = await asyncio.wait_for(result, 600)
        return {"role": "tool", "tool_call_id": call.id, "content": str(result)}

    async with async_openai_client(url) as client:
        while True:
            completion = await client.chat.completions.create(model="m", messages=messages)
            reply = completion.choices[0].message
            if not reply.tool_calls:
                return str(reply.content)
            messages += [reply, *await asyncio.gather(*map(use, reply.tool_calls))]


def responses(url: str, prompt: str, *tools: Tool, stream: bool = False) -> str:
    items: list[Any] = [{"role": "user", "content": prompt}]
    with openai_client(url) as client:
        while True:
            response = client.responses.create(model="m", input=items, stream=stream)
            response = list(response)[-1].response if stream else response
            calls = [item for item in response.output if item.type == "function_call"]
            if not calls:
                return str(response.output_text)
            items += calls
            for call in calls:
                output = _use(tools, call.name, json.loads(call.arguments))
                items += [
                    {"type": "function_call_output", "call_id": call.call_id, "output": output}
                ]


def anthropic(url: str, prompt: str, *tools: Tool, stream: bool = False) -> str:
    import anthropic

    http = anthropic.DefaultHttpxClient(verify=False, trust_env=False)
    messages: list[Any] = [{"role": "user", "content": prompt}]
    request: Any = {"model": "m", "max_tokens": 30, "messages": messages}
    base_url = url.removesuffix("/v1")
    with anthropic.Anthropic(base_url=base_url, api_key=API_KEY, http_client=http) as client:
        while True:
            if stream:
                with client.messages.stream(**request) as events:
                    reply: Any = events.get_final_message()
            else:
                reply = client.messages.create(**request)
            if reply.stop_reason != "tool_use":
                return str(reply.content[0].text)
            results = [
                {"type": "tool_result", "tool_use_id": call.id, "content": result}
                for call in reply.content
                for result in [_use(tools, call.name, call.input)]
            ]
            messages.append({"role": "assistant", "content": reply.content})
            messages.append({"role": "user", "content": results})


def gemini(url: str, prompt: str, *tools: Tool, stream: bool = False) -> str:
    """Gives each call a random ID, as frameworks do, since Gemini's calls have none."""
    from google import genai

    contents: Any = [{"role": "user", "parts": [{"text": prompt}]}]
    with genai.Client(api_key=API_KEY, http_options={"base_url": url}) as client:
        while True:
            if stream:
                answers = list(client.models.generate_content_stream(model="m", contents=contents))
            else:
                answers = [client.models.generate_content(model="m", contents=contents)]
            calls: Any = answers[-1].function_calls
            if not calls:
                return "".join(answer.text or "" for answer in answers)
            for call in calls:
                named = {"id": os.urandom(4).hex(), "name": call.name}
                result = named | {"response": {"result": _use(tools, call.name, call.args)}}
                contents += [
                    {"role": "model", "parts": [{"function_call": named | {"args": call.args}}]},
                    {"role": "user", "parts": [{"function_response": result}]},
                ]


AGENTS: dict[str, Callable[..., str]] = {
    "chat": chat,
    "responses": responses,
    "anthropic": anthropic,
    "gemini": gemini,
}


@agent.task
def serve(sdk: str, url: str, prompt: str, folder: str) -> str:
    Path(folder, "pid").write_text(str(os.getpid()))

    @durable_tool
    def refund(n: int) -> str:
        with Path(folder, "effects").open("a") as effects:
            effects.write(f"refund {n}\n")
        return f"refunded {n}"

    with durable_models(emit=True):
        return AGENTS[sdk](url, prompt, refund, stream=True)

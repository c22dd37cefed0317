"""An agent that deletes a folder, for each integration and each API."""

from __future__ import annotations

import asyncio
from importlib.util import find_spec
from typing import Any

import coordq
from coordq.integrations.any_agent import durable_models

agent = coordq.Agent("tidy")
deleted: list[str] = []
API_KEY = "sk-key-of-the-provider"
GATEWAY_KEY = "pk-key-of-the-gateway"
HEADERS = {"Helicone-Auth": f"Bearer {GATEWAY_KEY}"}
AWS = {"region_name": "us-east-1", "aws_access_key_id": "none", "aws_secret_access_key": "none"}
PROMPT = "Tidy up."

_APIS = ["chat", "responses", "anthropic", "gemini"]
_BEDROCK = ["bedrock"] if find_spec("langchain_aws") else []
"""It is no dependency of the tests. Install langchain-aws to include Bedrock."""
COMBINATIONS = [
    *(("block", api) for api in _APIS),
    *(("langchain", api) for api in _APIS + _BEDROCK),
    *(("pydantic_ai", api) for api in _APIS + _BEDROCK),
    *(("openai_agents", api) for api in ["chat", "responses"]),
]


def delete(folder: str = "/") -> str:
    """Deletes a folder."""
    deleted.append(folder)
    return "deleted"


def _openai_client(url: str) -> Any:
    import openai

    return openai.AsyncOpenAI(base_url=url, api_key=API_KEY, default_headers=HEADERS)


def _langchain_agent(api: str, url: str, **options: Any) -> Any:
    from langchain.agents import create_agent
    from langchain.chat_models import init_chat_model

    common = {"base_url": url, "api_key": API_KEY}
    with_headers = {**common, "default_headers": HEADERS}
    models: dict[str, tuple[str, dict[str, Any]]] = {
        "chat": ("openai:m", with_headers),
        "responses": ("openai:m", {**with_headers, "use_responses_api": True}),
        "anthropic": ("anthropic:m", {**with_headers, "max_tokens": 10}),
        "gemini": ("google_genai:m", {**common, "additional_headers": HEADERS}),
        "bedrock": ("bedrock_converse:anthropic.claude-sonnet-4", {"base_url": url, **AWS}),
    }
    name, settings = models[api]
    return create_agent(init_chat_model(name, **settings, **options), [delete])


def block(api: str, url: str, limits: list[str], *, stream: bool) -> str:
    """LangChain without its adapter stands for any framework that completes half a JSON text."""
    with durable_models(limits=limits):
        graph = _langchain_agent(api, url, streaming=stream, max_retries=1)
        return str(graph.invoke({"messages": [PROMPT]})["messages"][-1].text)


def langchain(api: str, url: str, limits: list[str], *, stream: bool) -> str:
    from coordq.integrations.langchain import run_agent

    state = run_agent(
        _langchain_agent(api, url), {"messages": [PROMPT]}, emit=stream, limits=limits
    )
    return str(state["messages"][-1].text)


def _pydantic_ai_model(api: str, url: str) -> Any:
    from pydantic_ai.models import anthropic, google, openai
    from pydantic_ai.providers.anthropic import AnthropicProvider
    from pydantic_ai.providers.google import GoogleProvider
    from pydantic_ai.providers.openai import OpenAIProvider

    if api == "anthropic":
        return anthropic.AnthropicModel(
            "m", provider=AnthropicProvider(base_url=url, api_key=API_KEY)
        )
    if api == "gemini":
        return google.GoogleModel("m", provider=GoogleProvider(base_url=url, api_key=API_KEY))
    if api == "bedrock":
        from pydantic_ai.models.bedrock import BedrockConverseModel
        from pydantic_ai.providers.bedrock import BedrockProvider

        settings: Any = {"base_url": url, **AWS}
        return BedrockConverseModel("m", provider=BedrockProvider(**settings))
    kind = openai.OpenAIChatModel if api == "chat" else openai.OpenAIResponsesModel
    return kind("m", provider=OpenAIProvider(openai_client=_openai_client(url)))


def pydantic_ai(api: str, url: str, limits: list[str], *, stream: bool) -> str:
    from pydantic_ai import Agent

    from coordq.integrations.pydantic_ai import CoordqDurability

    model = _pydantic_ai_model(api, url)
    durability = CoordqDurability(emit=stream, limits=limits)
    tidier = Agent(model, name="tidier", tools=[delete], capabilities=[durability])
    return asyncio.run(tidier.run(PROMPT, model_settings={"extra_headers": HEADERS})).output


def openai_agents(api: str, url: str, limits: list[str], *, stream: bool) -> str:
    import agents

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    kind = agents.OpenAIChatCompletionsModel if api == "chat" else agents.OpenAIResponsesModel
    model = kind("m", _openai_client(url))
    # Without strict mode, the parameter with its default is not required.
    tool = agents.function_tool(delete, strict_mode=stream)
    tidier = DurableAgent[None]("tidier", model=model, tools=[tool])
    settings = agents.ModelSettings(max_tokens=10)
    config = agents.RunConfig(tracing_disabled=True, model_settings=settings)
    result = asyncio.run(
        DurableRunner(emit=stream, limits=limits).run(tidier, PROMPT, run_config=config)
    )
    return str(result.final_output)


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=2)
def tidy(integration: str, api: str, url: str, *, stream: bool, limit: str = "") -> str:
    run = {one.__name__: one for one in (block, langchain, pydantic_ai, openai_agents)}[integration]
    return run(api, f"{url}/{api}", [limit] if limit else [], stream=stream).strip()

from typing import Any

from coordq.integrations.any_agent import ModelUsage


def for_pydantic_ai(response: Any) -> int:
    return int(response.usage.total_tokens - response.usage.cache_read_tokens)


def for_openai_agents(response: Any) -> int:
    return int(response.usage.total_tokens - response.usage.input_tokens_details.cached_tokens)


def for_langchain(message: Any) -> int:
    usage = message.usage_metadata
    return int(usage["total_tokens"] - usage.get("input_token_details", {}).get("cache_read", 0))


def for_durable_models(usage: ModelUsage) -> int:
    return usage.input_tokens - usage.cached_tokens + usage.output_tokens

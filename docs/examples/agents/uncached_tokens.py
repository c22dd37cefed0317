from typing import Any


def for_pydantic_ai(response: Any) -> int:
    return int(response.usage.total_tokens - response.usage.cache_read_tokens)


def for_openai_agents(response: Any) -> int:
    return int(response.usage.total_tokens - response.usage.input_tokens_details.cached_tokens)


def for_langchain(message: Any) -> int:
    usage = message.usage_metadata
    return int(usage["total_tokens"] - usage.get("input_token_details", {}).get("cache_read", 0))

"""The paths of the providers' APIs, for `durable_models` and for the check of repeated effects."""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Final

ENDPOINT: Final = re.compile(
    r"/(completions|responses|responses/compact|messages|embeddings|interactions"
    r"|v2/chat|v[12]/(?:embed|rerank)"
    r"|images/(?:generations|edits|variations)|audio/(?:speech|transcriptions|translations))$"
)
MODEL_AND_ENDPOINT: Final = re.compile(
    r"/([^/]+):((?:stream)?(?:generateContent|rawPredict)|embedContent|batchEmbedContents)$"
    r"|/publishers/[^/]+/models/([^/]+):(predict)$"
    r"|/model/(.+)/(converse|converse-stream|invoke|invoke-with-response-stream)$",
    re.IGNORECASE,
)
"""Gemini, Vertex AI and Bedrock name the model in the path, and not in the body."""
FREE_PATH: Final = re.compile(
    r"(?i)(count[-_]?tokens(:rawPredict)?|input_tokens|tokenize|moderations)$"
)
"""Matches the endpoints that cost nothing, and whose answers are therefore not stored."""
_UNREAD_ENDPOINT: Final = re.compile(
    r"(?i)(/(api|v\d)/(chat|generate|embed|rerank)|:\w*(predict|embedContents))$"
)
"""Matches the endpoints of models whose format `durable_models` cannot read, such as Ollama's."""
_COMMON_NAME: Final = re.compile(r"/(messages|responses|interactions)$")
"""Matches the endpoints that chats, surveys and other services have too."""
_USUAL_PLACE: Final = re.compile(r"((^|/v1|/openai)/responses|/v1\w*/interactions)$")


def is_model_path(path: str, headers: Container[str]) -> bool:
    """Returns whether a request goes to a model's provider, without reading its body."""
    if "anthropic-version" in headers:
        return True
    if _COMMON_NAME.search(path):
        return bool(_USUAL_PLACE.search(path))
    tables = ENDPOINT, MODEL_AND_ENDPOINT, FREE_PATH, _UNREAD_ENDPOINT
    return any(table.search(path) for table in tables)

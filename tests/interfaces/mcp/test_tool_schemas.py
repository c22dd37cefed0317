"""The tools stay usable for a host that drops bounds and `additionalProperties` from schemas."""

from __future__ import annotations

import json
import re

import pytest

from coordq import Client
from coordq.interfaces.mcp.runner import TOOLS
from tests.interfaces.mcp.in_process import tools

KEPT_KEYWORDS = {"type", "description", "anyOf", "items", "enum", "default"}


@pytest.mark.parametrize("tool", TOOLS)
def test_the_description_of_an_argument_states_its_bounds(tool: str) -> None:
    for name, schema in TOOLS[tool].schema["properties"].items():
        stated = re.findall(r"At (?:least|most) (\d+)", schema.get("description", ""))
        bounds = [
            str(value)
            for variant in schema.get("anyOf", [schema])
            for keyword, value in variant.items()
            if keyword not in {*KEPT_KEYWORDS, "additionalProperties"} and value != 0
        ]
        assert sorted(stated) == sorted(bounds), name


@pytest.mark.parametrize("tool", TOOLS)
def test_an_argument_that_takes_any_keys_may_be_a_string(tool: str) -> None:
    for name, schema in TOOLS[tool].schema["properties"].items():
        types = [variant.get("type") for variant in schema.get("anyOf", [schema])]
        assert "object" not in types or "string" in types, name


async def test_a_string_is_read_as_json_only_where_an_object_is_needed(
    url: str, client: Client
) -> None:
    text = json.dumps({"docs": {"title": "Write the guide"}})
    async with tools(url, "ada") as call:
        await call("plan_edit", plan="strings", items=text)
        assert "items: " in await call.error("plan_edit", plan="strings", items=text[:-1])
        await call("agent_register")
        claim = await call("task_claim", plan="strings")
        await call("task_finish", token=claim["token"], result=text)

    assert claim["item"]["title"] == "Write the guide"
    assert client.tasks.result(claim["id"]) == text

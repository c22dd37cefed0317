"""The persona of an agent becomes a prompt for a model."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Agent


@pytest.mark.parametrize(
    ("definition", "prompt"),
    [
        ("Be brief.", "Be brief."),
        ({"role": "a reviewer"}, "You are a reviewer."),
        ({"domain": "tax", "voice": "dry"}, "Your domain: tax.\nYour voice: dry."),
        ({"limits": "changes no code"}, "Your limits: changes no code."),
        ({"limits": ["no code", "no praise"]}, "Your limits: no code; no praise."),
    ],
)
def test_the_prompt_has_a_line_for_each_field_that_is_set(definition: Any, prompt: str) -> None:
    """An empty field would confuse the model."""
    persona = Agent("a", persona=definition).metadata.persona

    assert persona is not None
    assert persona.prompt() == prompt


def test_fields_of_the_application_are_kept_apart() -> None:
    """A handler can read them, but the model does not get them."""
    persona = Agent("a", persona={"text": "Be brief.", "model": "small"}).metadata.persona

    assert persona is not None
    assert (persona.more, persona.prompt()) == ({"model": "small"}, "Be brief.")

"""Addresses of members, as people write them."""

from __future__ import annotations

import pytest

from coordq.base.addresses import parse_bind, parse_seeds
from coordq.errors import InvalidOption


@pytest.mark.parametrize("text", ["", "host:port", "host"])
def test_an_address_to_gossip_on_needs_a_host_and_a_port(text: str) -> None:
    """The error shows what to write."""
    with pytest.raises(InvalidOption, match="write HOST:PORT"):
        parse_bind(text)


def test_seeds_are_one_text() -> None:
    """A list is an easy mistake."""
    with pytest.raises(InvalidOption, match="give the seeds as one text"):
        parse_seeds(["a:7946"])

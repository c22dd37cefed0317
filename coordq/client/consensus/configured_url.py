"""Finds the address of the consensus store, without loading anything if there is none."""

from __future__ import annotations

from coordq import settings


def configured_url(url: str | None) -> str | None:
    """Returns `url`, else COORDQ_CONSENSUS, else None. Raises InvalidInput (invalid-url)."""
    chosen = settings.get("CONSENSUS") if url is None else url
    if chosen is not None:
        from coordq.engine.consensus.store_url import parse_store_url

        parse_store_url(chosen)
    return chosen

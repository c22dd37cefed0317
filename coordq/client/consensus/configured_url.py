"""Finds the address of the consensus store, without loading anything if there is none."""

from __future__ import annotations

from coordq import features, settings


def configured_url(url: str | None) -> str | None:
    """Returns `url`, else COORDQ_CONSENSUS, else None. Raises InvalidInput (invalid-url)."""
    chosen = settings.get("CONSENSUS") if url is None else url
    if chosen is not None:
        features.load_part("parse_store_url")(chosen)
    return chosen

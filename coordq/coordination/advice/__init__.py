"""Recommends a coordination strategy: `coordq.advise_consensus`."""

"""Benchmarks of the coordination strategies: consensus stores, gossip and verdicts."""

"""Benchmarks of shared plans, memory and claims."""

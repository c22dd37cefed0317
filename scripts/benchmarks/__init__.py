"""Benchmarks: `scripts/bench.py` runs them; the drills use their processes too."""

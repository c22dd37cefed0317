"""Benchmarks: `scripts/run.py` runs them. The drills use their processes too."""

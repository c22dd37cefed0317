"""Benchmarks: `scripts/run.py bench` runs them; the drills use their processes too."""

"""Tests that Django's own runner runs inside the project, for `test_in_djangos_runner.py`."""

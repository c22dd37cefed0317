"""Carries out in Redis the calls that a running handler makes on its context."""

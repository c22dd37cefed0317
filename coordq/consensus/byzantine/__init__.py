"""Verdicts of 3f+1 judges, of which f may lie. README.md describes the protocol."""

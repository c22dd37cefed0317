"""Verdicts of 3f+1 judges, of which f may lie. PROTOCOL.md describes the protocol."""

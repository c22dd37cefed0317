"""Replays outcomes in their original order, and detects code that does not match the journal."""

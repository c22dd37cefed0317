"""Searches the memory by words and by vectors."""

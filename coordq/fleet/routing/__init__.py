"""Semantic routing: finds the route whose descriptions are most similar to a text."""

"""Embedders and vector search, which the memory uses too."""

"""Gives a handler that runs again the outcomes that its earlier runs have had."""

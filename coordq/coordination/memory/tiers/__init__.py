"""Moves entries between the warm and the cold tier."""

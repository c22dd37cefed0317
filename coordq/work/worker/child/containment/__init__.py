"""Keeps handlers from damaging their process's event loop, forks, exit and directory."""

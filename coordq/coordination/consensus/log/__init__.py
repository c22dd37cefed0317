"""The ordered log."""

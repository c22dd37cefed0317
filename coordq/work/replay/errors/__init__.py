"""Stores the errors of steps, and tracks the clean-up that follows an error or a cancellation."""

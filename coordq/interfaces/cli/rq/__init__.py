"""Commands and options for RQ's jobs."""

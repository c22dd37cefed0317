"""The command and the views for RQ's jobs."""

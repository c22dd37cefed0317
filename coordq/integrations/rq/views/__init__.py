"""Shows RQ's jobs in `why`, `list`, `show` and `top`."""

"""`coordq rq worker`."""

"""`coordq bus`."""

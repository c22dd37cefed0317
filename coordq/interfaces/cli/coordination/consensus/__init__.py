"""`coordq consensus`."""

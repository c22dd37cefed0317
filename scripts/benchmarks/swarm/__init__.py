"""Many agents at once, on coordq and without it."""

"""The rules of agreement, without I/O, clocks or randomness: callers pass those in as values."""

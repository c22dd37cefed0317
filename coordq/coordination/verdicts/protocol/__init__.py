"""The rules of the protocol, without I/O, clocks or randomness: callers pass those in."""

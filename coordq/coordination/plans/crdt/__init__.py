"""One replica of a plan: edits, merges and conflicts, without I/O."""

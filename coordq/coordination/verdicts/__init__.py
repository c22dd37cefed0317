"""Task results that 3f+1 judges decide and sign, of which f may lie."""

"""Tasks that judges decide: the option, the result, and what Redis keeps about judges."""

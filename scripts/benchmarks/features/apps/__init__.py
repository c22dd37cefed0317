"""What runs in the processes that the rows start."""

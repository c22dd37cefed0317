"""Tasks that an agent claims and runs itself, without a worker."""

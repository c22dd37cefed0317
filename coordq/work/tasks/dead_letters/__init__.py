"""Tasks that have used up their retries: `client.dead_letters`."""

"""Messages that are no longer delivered: `client.bus.dead_letters`."""

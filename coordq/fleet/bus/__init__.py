"""Messages between agents: channels, consumer groups and sessions."""

"""The longest call of every script, and what the worst calls cost another namespace."""

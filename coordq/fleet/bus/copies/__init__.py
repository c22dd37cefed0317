"""Copies of the messages between agents, which can be read without consuming anything."""

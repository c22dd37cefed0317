"""Supervisors: the election of a leader, its services, and `client.fleet`."""

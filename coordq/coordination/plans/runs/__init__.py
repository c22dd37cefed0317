"""The tasks and flows that are started for the items of a plan."""

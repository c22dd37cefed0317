"""`coordq fleet up`: runs the groups of workers of a fleet file on one machine."""

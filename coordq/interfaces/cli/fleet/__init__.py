"""Commands for supervisors, groups of workers, agents and messages."""

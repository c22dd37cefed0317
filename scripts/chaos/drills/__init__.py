"""Drills: each causes one kind of fault in a fleet, and reports how the fleet recovers."""

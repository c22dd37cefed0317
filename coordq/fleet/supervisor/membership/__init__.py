"""Which workers belong to the fleet, and whether a silent one has crashed or is cut off."""

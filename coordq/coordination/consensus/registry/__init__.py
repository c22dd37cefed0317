"""The registry of keys with versioned values."""

"""The private server that `embedded://` starts for a project."""

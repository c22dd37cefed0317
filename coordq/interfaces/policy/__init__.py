"""Decides what callers over the network may do. MCP, A2A and the HTTP API all ask it."""

"""The MCP server, which gives coding agents the queue, messages, plans and memory as tools."""

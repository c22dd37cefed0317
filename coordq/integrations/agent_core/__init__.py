"""The code that the adapters and `any_agent` share. It imports no agent framework."""

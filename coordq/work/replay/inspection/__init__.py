"""Inspects a handler's asyncio tasks and threads. Only this part of the replay may read frames."""

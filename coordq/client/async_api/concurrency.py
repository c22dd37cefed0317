"""What an event loop does differently from a thread: sleep, limit a wait, run blocking code."""

import asyncio

from coordq.engine.loop_local import LoopLocal

per_loop = LoopLocal
sleep = asyncio.sleep
time_limit = asyncio.timeout
run_in_thread = asyncio.to_thread
Lock = asyncio.Lock
lock_scope = asyncio.get_running_loop
"""Returns what a lock belongs to: it works on one event loop only."""

"""What an event loop does differently from a thread: sleep, limit a wait, run blocking code."""

import asyncio

from coordq.engine.loop_local import LoopLocal

per_loop = LoopLocal
sleep = asyncio.sleep
time_limit = asyncio.timeout
run_in_thread = asyncio.to_thread

"""Commands for shared plans and memory."""

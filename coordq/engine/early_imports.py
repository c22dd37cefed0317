"""Imports the modules that the first connection would otherwise import lazily.

A fork in the middle of an import is unsafe. While this module is being loaded, the lock
`features.loading` makes forks wait. Holding that lock for each connection could stall a heartbeat.
"""

import encodings.idna  # noqa: F401
from importlib.resources import files

from redis.utils import get_lib_version

# Call these instead of naming the private modules that they import, which change between Pythons.
files("coordq")
get_lib_version()

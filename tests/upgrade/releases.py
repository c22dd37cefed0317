"""The releases whose data every later release must open. Add to both tables, but change no row."""

from __future__ import annotations

from pathlib import Path
from typing import Final

COMMITS: Final = {
    "0.4.0": "b989b4fae4933e5e7e5cef9c448e96d1e5c8b757",
    "0.5.0": "37ff9548a84ed37ba9d8bc08b85cdd7ff35868b8",
}
"""From the oldest release to the newest."""
LAST_RELEASE: Final = list(COMMITS)[-1]

FOLDER: Final = Path(__file__).with_name("recordings")
CHECKSUMS: Final = {
    "0.4.0-stores.zip": "4d43fb4aa69ed20813653057d5d20ac58a5576a897fda374ee5ee046e8678c74",
    "0.4.0.zip": "0ecbccbc89f519365f0046ae3f29bcec49ff147e8ed14394a6dc45d65d38eb9c",
    "0.5.0-stores.zip": "b3b437c0c9b9936b99bdeefc82534f69259d3a686244deb548b8c7f53bfd48ac",
    "0.5.0.zip": "bd22ad040a468fa22dbb6df386350f1ca746133cd23613a4c29a0b6522b3ca48",
    "0.6.0-stores.zip": "f21a9972eb37f8391797e7d1eb01b43286fb408c2e8df42b736a2cd399411919",
    "0.6.0.zip": "960bbdd2616a8768b33801d391d00a380d703b3e14965530a324b8f53493e396",
}
"""The SHA-256 of each recording in FOLDER."""

"""Hashcash (Back, 2002) as an optional price of admission to a list of judges.

A proof costs 2**bits SHA-256 hashes on average, and one to check. It is valid for one key in one
group of one operator.
"""

from __future__ import annotations

from hashlib import sha256
from itertools import count
from typing import Final

from coordq.number_validation import is_whole

WORK_BITS_MAX: Final = 40


def is_proof(challenge: bytes, bits: int, proof: object) -> bool:
    """Whether the hash of the challenge and the number `proof` starts with `bits` zero bits."""
    if not is_whole(proof, 0, 2**64 - 1):
        return False
    return int.from_bytes(sha256(challenge + proof.to_bytes(8)).digest()) >> (256 - bits) == 0


def find_proof(challenge: bytes, bits: int) -> int:
    """Returns the smallest proof, which is also the number of hashes that failed."""
    return next(proof for proof in count() if is_proof(challenge, bits, proof))

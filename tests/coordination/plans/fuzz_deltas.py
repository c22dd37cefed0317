"""Feeds a replica changed deltas with valid checksums. Arguments: the first and the last seed.

It is a program of its own, because a fault in native code would end the process.
"""

from __future__ import annotations

import struct
import sys
from random import Random

from tests.coordination.plans.replicas import new_replica, pair, send

_PRIMES = 2654435761, 2246822519, 3266489917, 668265263, 374761393
_MASK = 2**32 - 1


def _rotate(value: int, bits: int) -> int:
    return (value << bits | (value & _MASK) >> 32 - bits) & _MASK


def loro_checksum(data: bytes) -> bytes:
    """XXH32, for 16 bytes or more. Without it, no change would reach loro's decoder."""
    p1, p2, p3, p4, p5 = _PRIMES
    seed = int.from_bytes(b"LORO", "little")
    words, whole = struct.unpack_from(f"<{len(data) // 4}I", data), len(data) // 16 * 4
    lanes = [seed + p1 + p2, seed + p2, seed, seed - p1]
    for index, word in enumerate(words[:whole]):
        lanes[index % 4] = _rotate(lanes[index % 4] + word * p2, 13) * p1
    value = sum(map(_rotate, lanes, (1, 7, 12, 18), strict=True)) + len(data)
    for word in words[whole:]:
        value = _rotate(value + word * p3, 17) * p4
    for byte in data[len(words) * 4 :]:
        value = _rotate(value + byte * p5, 11) * p1
    for shift, factor in ((15, p2), (13, p3), (16, 1)):
        value = (value ^ (value & _MASK) >> shift) * factor & _MASK
    return value.to_bytes(4, "little")


def attack(seed: int) -> int:
    """Returns whether the delta was refused. In both cases ada and bob must be able to go on."""
    random, (ada, bob), eve = Random(seed), pair(), new_replica("eve")
    eve.merge([ada.full_delta()])
    eve.plan["docs"].update(status="x", title="one 2")
    if seed % 2:
        eve.plan["docs"].text.insert(4, "2")
    (delta,) = send(eve)
    body = bytearray(delta[10:])
    assert loro_checksum(bytes(body)) == delta[6:10]
    for _ in range(random.randint(1, 2)):
        body[random.randrange(len(body))] = random.choice(
            [0, 1, 2, 127, 255, random.randrange(256)]
        )
    forged = loro_checksum(bytes(body)) + body
    forged = ada.generation.checksum(forged) + forged

    ada.plan.counter("n").add(1)
    bob.plan.counter("n").add(2)
    bob.plan["docs"].text.insert(2, "B")
    refused = ada.merge([forged, *send(bob)])
    bob.merge([forged])
    ada.plan["docs"].text.append("A")
    bob.merge(send(ada))
    assert ada.plan.counter("n").value == bob.plan.counter("n").value == 3, seed
    assert ada.digest() == bob.digest(), seed
    assert new_replica("new", snapshot=ada.snapshot()).plan.to_dict() == bob.plan.to_dict(), seed
    return bool(refused)


if __name__ == "__main__":
    sys.stdout.write(str(sum(map(attack, range(int(sys.argv[1]), int(sys.argv[2]))))))

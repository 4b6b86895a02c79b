"""Corrupts messages."""

import random


def mutated(data: bytes, rng: random.Random) -> bytes:
    """Apply one to four random changes: flip a bit, delete, duplicate or insert bytes, or truncate."""
    out = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        place = rng.randrange(len(out) + 1)
        match rng.randrange(5):
            case 0 if out:
                out[place % len(out)] ^= 1 << rng.randrange(8)
            case 1:
                del out[place : place + rng.randint(1, 8)]
            case 2:
                out[place:place] = out[place : place + rng.randint(1, 64)]
            case 3:
                out[place:place] = rng.randbytes(rng.randint(1, 8))
            case _:
                del out[place:]
    return bytes(out)

"""Lets the tests stretch each credential once, instead of once in each node. That takes 30 ms of CPU time.

The fork server imports this module by its file name, so it imports nothing from `tests`.
"""

import hashlib
import mmap

_SLOTS = 4096
_HASH_BYTES = 32
_SLOT_BYTES = 2 * _HASH_BYTES
"""A result and its seal."""


def remember_results() -> None:
    """From now on, this process and those that it forks share their results of PBKDF2."""
    compute = hashlib.pbkdf2_hmac
    table = mmap.mmap(-1, _SLOTS * _SLOT_BYTES)

    def remembering(*arguments: object, **options: object) -> bytes:
        def seal(result: bytes) -> bytes:
            """Does not match if the slot is empty, is for other arguments, or is just being written."""
            return hashlib.sha256(repr((arguments, options, result)).encode()).digest()

        start = int.from_bytes(seal(b"")) % _SLOTS * _SLOT_BYTES
        slot = table[start : start + _SLOT_BYTES]
        result = slot[:_HASH_BYTES]
        if slot != result + seal(result):
            result = compute(*arguments, **options)
            if len(result) == _HASH_BYTES:
                table[start : start + _SLOT_BYTES] = result + seal(result)
        return result

    hashlib.pbkdf2_hmac = remembering

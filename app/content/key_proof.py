"""The proof that a local client can read the node's `--tls-key`, which lets it see the names of private images.

It reveals nothing of the key, and expires, because another program may listen at the node's address while that is down.
The format is public: see `KeyProof` in openapi/peerd.yaml. `now` is in seconds since the epoch.
"""

import hmac
import re

HEADER = "X-Peerd-Key-Proof"
VALID_SECONDS = 60

_PROOF = re.compile(r"([0-9]{1,12}):[0-9a-f]{64}")


def key_proof(key: bytes, now: float) -> str:
    """The proof for the bytes of the key's file."""
    mac = hmac.new(key, b"peerd names %d" % int(now), "sha256")
    return f"{int(now)}:{mac.hexdigest()}"


def proves_key(proof: str, key: bytes, now: float) -> bool:
    """Whether a proof is recent, and is for this key. A file that is empty while it is replaced proves nothing."""
    found = _PROOF.fullmatch(proof)
    if found is None or not key or abs(now - int(found[1])) > VALID_SECONDS:
        return False
    return hmac.compare_digest(proof, key_proof(key, int(found[1])))

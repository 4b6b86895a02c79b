"""The header by which a local client proves that it can read the node's `--tls-key`.

Such a client may see private names, and purge content on other nodes. The proof reveals nothing of the key. A proof
expires after VALID_SECONDS, because another program may listen at the node's address while the node is down, and replay
the proofs that it receives.

The format is public: see `KeyProof` in openapi/peerd.yaml. `now` is in seconds since the epoch.
"""

import hmac
import re

HEADER = "X-Peerd-Key-Proof"
VALID_SECONDS = 60

_PROOF = re.compile(r"([0-9]{1,12}):[0-9a-f]{64}")


def key_proof(key: bytes, now: float) -> str:
    """Return the header's value at the time `now`. `key` is the content of the key file."""
    mac = hmac.new(key, b"peerd names %d" % int(now), "sha256")
    return f"{int(now)}:{mac.hexdigest()}"


def proves_key(proof: str, key: bytes, now: float) -> bool:
    """Return whether `proof` is recent and was made with `key`.

    An empty key is never accepted, because the key file may be empty while it is being replaced.
    """
    found = _PROOF.fullmatch(proof)
    if found is None or not key or abs(now - int(found[1])) > VALID_SECONDS:
        return False
    return hmac.compare_digest(proof, key_proof(key, int(found[1])))

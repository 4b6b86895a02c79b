"""The proof that a client can read the node's key."""

import pytest

from app.content.key_proof import key_proof, proves_key

# printf 'peerd names 1000' | openssl dgst -sha256 -hmac key
PROOF = "1000:039c15c753b90059ee336ebe3cc40ea2a474820e159fe39f6db581432d474e9b"


def test_format() -> None:
    assert key_proof(b"key", 1000.9) == PROOF
    assert proves_key(PROOF, b"key", 1060)


@pytest.mark.parametrize(
    ("proof", "key", "now"),
    [
        pytest.param(PROOF, b"other", 1000, id="another key"),
        pytest.param(PROOF, b"key", 1061, id="old"),
        pytest.param(PROOF.replace("1000:", "2000:"), b"key", 2000, id="another time"),
        pytest.param(key_proof(b"", 1000), b"", 1000, id="an empty file"),
        pytest.param("1000:ä", b"key", 1000, id="malformed"),
    ],
)
def test_wrong_proof(proof: str, key: bytes, now: float) -> None:
    assert not proves_key(proof, key, now)

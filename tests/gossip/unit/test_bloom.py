"""Bloom filters: sizes, keys, tombstones, and detection of invalid filters."""

import random

import pytest

from peerd_gossip.filters.bloom import SIZE_LOG2_MAX, Bloom, capacity, size_log2_for
from peerd_gossip.formats import PROBES, key_hash, probes
from tests.gossip.filters import may_hold


def some_keys(count: int, seed: int = 1) -> list[int]:
    rng = random.Random(seed)
    return [rng.getrandbits(64) for _ in range(count)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", 0xB4B2797457A0A6E4),
        ("sha256:0", 0x10E11173D7CFCBC6),
        ("schlüssel", 0x1A554133DBAECDC4),
        ("a" * 10_000, 0xD125B02A71D33DD1),
    ],
    ids=["empty", "short", "not ASCII", "long"],
)
def test_key_hash_is_the_same_in_every_version(text: str, expected: int) -> None:
    """`printf %s TEXT | b2sum -l 64` prints the same bytes, in reverse order."""
    assert key_hash(text) == expected


def test_hash_and_probes_match_the_documentation() -> None:
    """peerd_gossip/README.md has these values, so that other implementations can check theirs."""
    assert key_hash("sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855") == 0xDABD7C47FC2CFBFD
    assert probes(0x0000000200000001) == (1, 3, 6, 11, 19, 31, 48)


@pytest.mark.parametrize(
    ("keys", "fp_rate", "size_log2"),
    [
        pytest.param(0, 0.01, 10, id="the minimum size"),
        pytest.param(106, 0.01, 10, id="capacity of 2^10 bits at 1 %"),
        pytest.param(107, 0.01, 11, id="one key more"),
        pytest.param(2000, 0.01, 15, id="two thousand"),
        pytest.param(2000, 0.0001, 16, id="a lower false-positive rate"),
        pytest.param(10_000_000, 0.01, SIZE_LOG2_MAX, id="the maximum size, although it is too small"),
    ],
)
def test_filter_size(keys: int, fp_rate: float, size_log2: int) -> None:
    assert size_log2_for(keys, fp_rate) == size_log2


@pytest.mark.parametrize("fp_rate", [0.1, 0.01, 0.001])
@pytest.mark.parametrize("size_log2", [10, 13, 16])
def test_false_positive_rate_of_a_full_filter(fp_rate: float, size_log2: int) -> None:
    bloom = Bloom.of(some_keys(capacity(size_log2, fp_rate)), size_log2)
    other_keys = some_keys(20_000, seed=2)
    rate = sum(may_hold(bloom, key) for key in other_keys) / len(other_keys)
    assert rate < fp_rate * 1.5 + 0.001
    assert not bloom.claims_everything


def test_withdrawn_key_is_not_found_until_it_is_added_again() -> None:
    first, second = some_keys(2)
    bloom = Bloom.of([first, second], 10)
    bloom.apply((), [first])
    assert (may_hold(bloom, first), may_hold(bloom, second), bloom.keys) == (False, True, 1)
    bloom.apply([first], ())
    assert (may_hold(bloom, first), bloom.keys, bloom.tombstones) == (True, 2, set())


@pytest.mark.parametrize(
    ("bits", "keys", "expected"),
    [
        pytest.param(b"\xff" * 128, 1_000_000, True, id="every bit is set"),
        pytest.param(
            b"\x77" * 128, 1_000_000, False, id="three of four bits are set, which is possible at a rate of 10 %"
        ),
        pytest.param(b"\x01" * 128, 128 // PROBES - 1, True, id="more bits than its keys can set"),
        pytest.param(b"\x01" * 128, 128 // PROBES + 1, False, id="as many bits as its keys can set"),
        pytest.param(b"\x00" * 128, 0, False, id="an empty filter"),
    ],
)
def test_claims_everything(bits: bytes, keys: int, *, expected: bool) -> None:
    assert Bloom(10, bytearray(bits), keys).claims_everything is expected


@pytest.mark.parametrize(("size_log2", "size_bytes"), [(9, 64), (21, 1 << 18), (10, 127)])
def test_bits_must_match_the_size(size_log2: int, size_bytes: int) -> None:
    with pytest.raises(ValueError, match="invalid filter"):
        Bloom(size_log2, bytearray(size_bytes))

"""How reads through peerd may differ from those without it: the section on overlaybd in ../README.md. Pure."""

from collections.abc import Iterator

from tests.search.compare.costs import Cost
from tests.search.compare.lazy.machines import Result
from tests.search.compare.lazy.situations import CHUNK, Container, Read, Situation

_BLOCK_BYTES = 128 << 10


def is_bypassed(situation: Situation) -> bool:
    """Whether the node may not ask the host that has the bytes, or does not trust its certificate."""
    host = situation.store or situation.registry
    has_ca = host.tls in ("public", "none") or (host.tls == "company" and host.reach == "listed")
    return host.reach == "forbidden" or not has_ca


def differences(situation: Situation, without: Result, through: Result) -> Iterator[str]:
    """A description of each difference in the result that is not allowed."""
    assert not without.experience.failures
    met = through.experience
    if met.failures:
        yield f"reads never succeed: {met.failures}"
    if len(met.stalls) > len(without.experience.stalls):
        yield f"containers stall: {met.stalls}"
    if met.wrong_checksums and situation.damaged_at is None:
        yield f"wrong bytes at {met.wrong_checksums}"
    if through.leaks:
        yield f"a made-up credential gets bytes at {through.leaks}"
    if bool(met.detours) != is_bypassed(situation):
        yield f"{met.detours} reads bypass the node"
    readers = {container.machine for container in situation.containers}
    if not through.reporting >= readers if is_bypassed(situation) else through.reporting:
        yield f"the nodes that report a bypass are {through.reporting}"


def excesses(situation: Situation, without: Result, through: Result) -> Iterator[str]:
    """A description of each cost that is beyond its allowance."""
    allowed, cost = _allowed(situation, without.upstream.cost, through), through.upstream.cost
    for name in cost.beyond(allowed):
        yield f"too high: {name}\n  without peerd: {without.upstream.cost}\n  allowed: {allowed}\n  with: {cost}"


def _allowed(situation: Situation, direct: Cost, through: Result) -> Cost:
    containers, chunks = situation.containers, -(-situation.size // CHUNK)
    reads = [read for container in containers for read in situation.reads(container)]
    renewals = len(containers) * (1 + sum(len(container.expiries) for container in containers))
    requests = direct.requests + 12 * (renewals + 1)
    pulled = situation.size if through.was_pulled else 0
    if is_bypassed(situation):
        repeated = CHUNK if situation.damaged_at is not None else 0
        sent_bytes = pulled + sum(count for _, count in reads) + repeated
        return Cost(sent_bytes=sent_bytes + requests, requests=requests + len(reads) + chunks)
    if situation.is_large:
        touched = sum(len(_touched(situation.reads(container), CHUNK)) for container in containers)
        if situation.store and situation.scheme == "opaque":  # Each URL is another file, also within one read.
            touched += renewals
        return Cost(sent_bytes=touched * CHUNK + requests, requests=requests + touched)
    blocks = sum(len(_touched(_scattered_reads(situation, container), _BLOCK_BYTES)) for container in containers)
    copies = _copies(situation, renewals, was_pulled=through.was_pulled)
    # A node drops its blocks if a credential expires before it has their chunks.
    has_expiries = any(container.expiries for container in containers)
    repeated_blocks = blocks if has_expiries else min(blocks, 4 * copies)
    return Cost(
        sent_bytes=copies * situation.size + repeated_blocks * _BLOCK_BYTES + requests,
        requests=requests + copies * (chunks + blocks),
    )


def _copies(situation: Situation, renewals: int, *, was_pulled: bool) -> int:
    """How often upstream may send a layer that fits into the cache."""
    is_listed, has_store = situation.registry.reach == "listed", situation.store is not None
    if has_store and situation.scheme == "opaque":
        return renewals + was_pulled
    # Only a listed registry can say that two URLs, or a URL and a blob, have the same bytes.
    urls = 1 if is_listed or has_store else len({container.repository for container in situation.containers})
    # Its redirect counts only if the URL names the digest, or if it has one of ECR's names, which no test registry has.
    is_redirect_trusted = is_listed and not (has_store and situation.scheme in ("ecr", "lookalike"))
    copies = urls + (was_pulled and not is_redirect_trusted)
    if has_store and situation.scheme == "lookalike":
        return copies + 1
    if situation.damaged_at is not None:
        return copies + (2 if is_listed and not has_store else 1)
    return copies


def _scattered_reads(situation: Situation, container: Container) -> list[Read]:
    """Reads in order look scattered too at first."""
    reads = situation.reads(container)
    return reads if container.pattern == "scattered" else reads[:2]


def _touched(reads: list[Read], size: int) -> set[int]:
    """The pieces of this size that the reads need."""
    return {piece for offset, count in reads for piece in range(offset // size, (offset + count - 1) // size + 1)}

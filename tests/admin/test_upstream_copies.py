"""Tests of `copies`: how often upstream sent the same bytes, to one node and to several together."""

import gc
import re
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.api.models import Image
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, FileAtUrl, Location
from app.content.requester import Requester
from app.content.source import Content, Stat
from app.observability.formats import BITMAP_BITS_MAX, bytes_per_bit
from app.observability.upstream_copies import (
    CONTENTS_MAX,
    NAME_LENGTH_MAX,
    UpstreamDownloads,
    combined,
    images_in,
    name_of,
)
from tests.support.clock import Clock

KIB, MIB = 1 << 10, 1 << 20
FILE = FileAtUrl("https://store.test/data/disk.img?sig=secret", requester=Requester.NODE)


def content(name: str, size: int, location: Location | None = FILE) -> Content:
    return Content(ContentKey(f"url:{name}"), None, size, Stat(size, None), location)


def blob(repository: str, data: bytes, key: str | None = None) -> Content:
    digest = Digest.of(data)
    location = BlobInRegistry("reg.test", repository, digest, requester=Requester.NODE)
    return Content(ContentKey(key or str(digest)), digest, len(data), Stat(len(data), None), location)


def combined_copies(nodes: Sequence[UpstreamDownloads]) -> list[Image]:
    return list(images_in(one for node in nodes for one in node.newest_first()))


def single_image(nodes: Sequence[UpstreamDownloads]) -> Image:
    [image] = combined_copies(nodes)
    return image


def after(*downloads: Sequence[tuple[Content, int, int]]) -> Image:
    """The only image after each node has downloaded its ranges, given as content, start and stop."""
    nodes = [UpstreamDownloads("cluster") for _ in downloads]
    for node, ranges in zip(nodes, downloads, strict=True):
        for what, start, stop in ranges:
            node.record_upstream_bytes(what, ByteRange(start, stop))
    return single_image(nodes)


def test_three_nodes_that_share_the_download_make_one_copy() -> None:
    image = after(*([(content("a", 3 * MIB), start, start + MIB)] for start in (0, MIB, 2 * MIB)))
    assert re.fullmatch("store.test/…[0-9a-f]{8}", image.name)
    assert (image.size_bytes, image.upstream_bytes) == (3 * MIB, 3 * MIB)
    assert image.copies == 1


def test_three_nodes_that_download_separately_make_three_copies() -> None:
    nodes, pulled = [UpstreamDownloads("cluster") for _ in range(3)], content("a", 3 * MIB + 5)
    for node in nodes:
        node.record_upstream_bytes(pulled, ByteRange(0, 3 * MIB))
        node.record_upstream_bytes(pulled, ByteRange(3 * MIB, 3 * MIB + 5))
    assert single_image(nodes).copies == 3


def test_a_piece_that_two_nodes_fetched_counts_twice() -> None:
    nodes, large = [UpstreamDownloads("cluster"), UpstreamDownloads("cluster")], content("a", 300 * MIB)
    for node in nodes:
        node.record_upstream_bytes(large, ByteRange(7 * MIB, 9 * MIB))
    image = single_image(nodes)
    assert (image.upstream_bytes, image.distinct_bytes, image.size_bytes) == (4 * MIB, 2 * MIB, 300 * MIB)
    assert image.copies == 2


def test_the_copies_of_an_image_include_all_its_blobs() -> None:
    nodes, small, large = (
        [UpstreamDownloads("cluster"), UpstreamDownloads("cluster")],
        blob("team/app", b"small"),
        blob("team/app", bytes(MIB)),
    )
    for node in nodes:
        node.record_upstream_bytes(small, ByteRange(0, 5))
    nodes[1].record_upstream_bytes(large, ByteRange(0, MIB))
    image = single_image(nodes)
    assert (image.name, image.size_bytes, image.upstream_bytes) == ("reg.test/team/app", MIB + 5, MIB + 10)
    assert image.distinct_bytes == MIB + 5


def test_a_blob_is_counted_as_the_same_after_its_verification() -> None:
    claimed, proved = blob("app", b"layer", "sha256:claimed@reg.test"), blob("app", b"layer")
    nodes = [UpstreamDownloads("cluster"), UpstreamDownloads("cluster")]
    nodes[0].record_upstream_bytes(claimed, ByteRange(0, 5))
    nodes[1].record_upstream_bytes(proved, ByteRange(0, 5))
    assert single_image(nodes).copies == 2


def test_versions_of_a_file_are_counted_separately() -> None:
    node = UpstreamDownloads("cluster")
    node.record_upstream_bytes(content("old", MIB), ByteRange(0, MIB))
    node.record_upstream_bytes(content("new", MIB), ByteRange(0, MIB))
    assert single_image([node]).copies == 1
    assert single_image([node]).size_bytes == 2 * MIB


def test_a_restarted_download_is_more_than_one_copy() -> None:
    node, file = UpstreamDownloads("cluster"), content("a", 64 * KIB)
    node.record_upstream_bytes(file, ByteRange(0, 32 * KIB))
    node.record_upstream_bytes(file, ByteRange(0, 64 * KIB))
    assert single_image([node]).copies == 1.5


@given(
    size=st.integers(1, 1 << 34),
    parts=st.lists(st.tuples(st.floats(0, 1), st.integers(1, 4 * MIB), st.integers(0, 2)), min_size=1, max_size=20),
)
def test_the_result_is_at_least_one_and_at_most_the_real_number(size: int, parts: list[tuple[float, int, int]]) -> None:
    nodes, large = [UpstreamDownloads("cluster") for _ in range(3)], content("a", size)
    spans = []
    for place, length, node in parts:
        start = int(place * (size - 1))
        spans.append(ByteRange(start, min(size, start + length)))
        nodes[node].record_upstream_bytes(large, spans[-1])
    differing, reached = 0, 0
    for span in sorted(spans):
        differing += max(0, span.stop - max(reached, span.start))
        reached = max(reached, span.stop)
    image = single_image(nodes)
    assert image.upstream_bytes == sum(map(len, spans))
    assert differing <= image.distinct_bytes <= image.upstream_bytes


@pytest.mark.parametrize("size", [1, 64 * KIB, 64 * KIB + 1, 64 * MIB, 64 * MIB + 1, 10 << 30, 1 << 59])
def test_the_number_of_pieces_is_limited(size: int) -> None:
    piece = bytes_per_bit(size)
    assert -(-size // piece) <= BITMAP_BITS_MAX
    assert piece == 64 * KIB or -(-size // (piece // 2)) > BITMAP_BITS_MAX


def test_long_names_are_truncated() -> None:
    node = UpstreamDownloads("cluster")
    node.record_upstream_bytes(blob("a" * 1000, b"layer"), ByteRange(0, 5))
    assert single_image([node]).name == "reg.test/" + "a" * (NAME_LENGTH_MAX - 10) + "…"


def test_only_hosts_are_reported_if_access_to_content_is_restricted() -> None:
    node = UpstreamDownloads("upstream")
    node.record_upstream_bytes(blob("team/secret", b"layer"), ByteRange(0, 5))
    node.record_upstream_bytes(
        content("a", 10, FileAtUrl("https://user:word@store.test/secret", requester=Requester.NODE)), ByteRange(0, 10)
    )
    assert {image.name for image in combined_copies([node])} == {"reg.test", "store.test"}


def test_the_most_recently_received_blobs_are_remembered() -> None:
    clock = Clock()
    node = UpstreamDownloads("cluster", clock=clock)
    for number in range(CONTENTS_MAX):
        node.record_upstream_bytes(content(str(number), 10), ByteRange(0, 5))
    clock.now += 60
    node.record_upstream_bytes(content("0", 10), ByteRange(5, 10))
    node.record_upstream_bytes(content("one more", 10), ByteRange(0, 10))
    known = node.newest_first()
    assert len(known) == CONTENTS_MAX
    assert [(one.count, one.at) for one in known[:3]] == [(10, 1060), (10, 1060), (5, 1000)]
    # The first was used again, so the second was removed.
    assert sum(one.count for one in known) == 2 * 10 + 5 * (CONTENTS_MAX - 2)


def test_the_combined_list_has_the_same_limit_as_one_node() -> None:
    clock = Clock()
    nodes = [UpstreamDownloads("cluster", clock=clock), UpstreamDownloads("cluster", clock=clock)]
    for number in range(CONTENTS_MAX):
        nodes[0].record_upstream_bytes(content(f"old {number}", 10), ByteRange(0, 10))
    clock.now += 1
    for number in range(CONTENTS_MAX):
        nodes[1].record_upstream_bytes(content(f"new {number}", 10), ByteRange(0, 10))
    images = combined(one for node in nodes for one in node.newest_first())
    assert len(images) == CONTENTS_MAX
    assert {one.at for one in images} == {1001}


def test_images_are_sorted_newest_first() -> None:
    clock = Clock()
    node = UpstreamDownloads("cluster", clock=clock)
    for repository in ("first", "second", "first"):
        node.record_upstream_bytes(blob(repository, repository.encode() * round(clock.now)), ByteRange(0, 5))
        clock.now += 1
    assert [(image.name, image.last_at.timestamp()) for image in combined_copies([node])] == [
        ("reg.test/first", 1002),
        ("reg.test/second", 1001),
    ]


def test_different_sizes_from_nodes_are_counted_separately() -> None:
    nodes = [UpstreamDownloads("cluster"), UpstreamDownloads("cluster")]
    nodes[0].record_upstream_bytes(content("a", 100 * MIB), ByteRange(99 * MIB, 100 * MIB))
    nodes[1].record_upstream_bytes(content("a", 10), ByteRange(0, 10))
    assert single_image(nodes).distinct_bytes == MIB + 10


def test_credentials_are_not_kept() -> None:
    digest, credentials = Digest.of(b"x"), "Basic Y29waWVzOnNlY3JldA=="
    location = BlobInRegistry("reg.test", "app", digest, authorization=credentials, requester=Requester.NODE)
    copies = UpstreamDownloads("cluster")
    copies.record_upstream_bytes(Content(ContentKey(str(digest)), digest, 1, Stat(1, None), location), ByteRange(0, 1))
    assert copies.newest_first()
    del location
    gc.collect()
    # Other tests in this process may have left locations with other credentials in caches.
    assert not any(isinstance(one, BlobInRegistry) and one.authorization == credentials for one in gc.get_objects())


@pytest.mark.parametrize(
    ("consent", "location", "name"),
    [
        (
            "cluster",
            BlobInRegistry("docker.io", "library/app", Digest.of(b""), requester=Requester.NODE),
            "docker.io/library/app",
        ),
        (
            "cluster",
            FileAtUrl("https://acct.blob.test:8443/a/b%20c?sv=1&sig=secret", requester=Requester.NODE),
            "acct.blob.test:8443/…60a6a92c",
        ),
        (
            "cluster",
            FileAtUrl("https://user:secret@host.test/a#secret", requester=Requester.NODE),
            "host.test/…6a50dc85",
        ),
        (
            "cluster",
            FileAtUrl("https://host.test/a;jsessionid=secret", requester=Requester.NODE),
            "host.test/…78b69a57",
        ),
        # Only anonymous requests have a public name.
        ("auto", FileAtUrl("https://host.test/a", requester=Requester.NODE), "host.test/…6a50dc85"),
        ("auto", FileAtUrl("https://host.test/a?sig=secret", requester=Requester.NODE), "host.test"),
        ("auto", FileAtUrl("https://host.test/a;jsessionid=secret", requester=Requester.NODE), "host.test"),
        (
            "auto",
            FileAtUrl("https://host.test/a", authorization="Bearer secret", requester=Requester.NODE),
            "host.test",
        ),
    ],
)
def test_names_contain_no_secrets(consent: str, location: Location, name: str) -> None:
    assert name_of(location, consent) == name

"""An HTTP client that behaves like containerd 1.6 (remotes/docker: resolver.go, fetcher.go, httpreadseeker.go).

If the node answers 404 or 5xx, or does not answer, the client falls back to the origin. After 408, it first
repeats the request five times. If a body ends early with an
orderly close, the client resumes at the same byte with `Range`, and asks the node first again. It fails if a connection
is reset, or if a mirror's response would also make containerd fail. It downloads up to three blobs of an image in
parallel. With a node's `hosts.toml`, it uses that file's servers, headers and TLS.
"""

import hashlib
import json
import ssl
import threading
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from app.content.byte_range import ByteRange
from tests.containerd.network import Host
from tests.support.wire import SILENCE_SECONDS_MAX, End, Head, Wire

BLOBS_AT_ONCE = 3
FRUITLESS_MAX = 3
"""How often in a row the client resumes a body without receiving another byte."""

REPETITIONS_MAX = 5
"""How often the client repeats a request after the status 408."""

HANDSHAKE_SECONDS = 10.0
"""containerd's timeout for a TLS handshake."""

PIECE_BYTES = 256 << 10

_ACCEPT = (
    "application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json, "
    "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, */*"
)

Address = tuple[str, int]


class ClientFailed(AssertionError):
    """The client received a wrong response, and not because the origin is unavailable."""


class OriginAway(Exception):
    """The origin did not answer, or its response ended early. The download would also have failed without a node."""


@dataclass(frozen=True)
class Place:
    """Where to download something: its request target at the node, and the address and request target of its origin."""

    at_node: str
    origin: Address
    at_origin: str


@dataclass(frozen=True)
class HostEntry:
    """A server that the client asks, with the settings of its entry in a `hosts.toml`."""

    address: Address
    is_node: bool
    headers: Mapping[str, str] = field(default_factory=dict)
    tls: ssl.SSLContext | None = None


@dataclass
class Tally:
    """Statistics of a client. Its threads share them."""

    from_node: int = 0
    """Bytes received from the node."""

    from_origin: int = 0
    gone_on: int = 0
    """How often a body ended early and the client resumed it."""

    turned_to_origin: int = 0
    """How often the client fell back from the node to the origin."""

    longest_wait_seconds: float = 0.0
    """The longest time without a byte while waiting for a response or reading its body."""

    lock: threading.Lock = field(default_factory=threading.Lock, repr=False)

    def got(self, count: int, *, of_node: bool, waited_seconds: float) -> None:
        with self.lock:
            if of_node:
                self.from_node += count
            else:
                self.from_origin += count
            self.longest_wait_seconds = max(self.longest_wait_seconds, waited_seconds)

    def add(self, *, gone_on: int = 0, turned_to_origin: int = 0) -> None:
        with self.lock:
            self.gone_on += gone_on
            self.turned_to_origin += turned_to_origin


@dataclass(frozen=True)
class Client:
    """A client on a host. Without `node`, it only asks the origin."""

    host: Host
    node: Address | None
    tally: Tally = field(default_factory=Tally)
    on_bytes: Callable[[int], None] = lambda _: None
    known: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """Expected content by digest. The client compares received bytes with it, and only hashes other content: in
    benchmarks, the nodes need the CPU."""
    head_seconds: float = SILENCE_SECONDS_MAX
    body_seconds: float = SILENCE_SECONDS_MAX
    """After what silence before the head, and within a body, the client fails."""
    may_node_be_late: bool = False
    """Whether the client falls back instead if the node's head is overdue, as containerd does since 2.3."""
    agent: str = "tests"
    """Its User-Agent. With containerd's, `--mirror-timeout` applies to it."""
    hosts_toml: Sequence[HostEntry] = ()
    """The servers that it asks for images, in place of `node` and the origin (`read_hosts_toml`)."""

    def pull(self, place_of: Callable[[str], Place], tag: str, target: str, held: set[str]) -> None:
        """Pull an image whose index must have the digest `target`.

        Skips the blobs in `held`, and adds each verified blob to it.

        `place_of` returns the locations of `manifests/<reference>` and `blobs/<digest>` in its repository.
        """
        wire, head, _ = self._open(place_of(f"manifests/{tag}"), 0, None, method="HEAD")
        wire.close()
        if (said := head.headers.get("docker-content-digest")) != target:
            raise ClientFailed(f"the tag refers to {said}, not to {target}")
        index = json.loads(self._document(place_of(f"manifests/{target}"), target))
        (chosen,) = (one for one in index["manifests"] if one["platform"]["architecture"] == "amd64")
        manifest = json.loads(self._document(place_of(f"manifests/{chosen['digest']}"), chosen["digest"]))
        held |= {target, chosen["digest"]}
        missing = [one for one in (manifest["config"], *manifest["layers"]) if one["digest"] not in held]

        def fetch(described: dict[str, object]) -> None:
            digest = str(described["digest"])
            self.fetch(place_of(f"blobs/{digest}"), digest)
            held.add(digest)

        with ThreadPoolExecutor(BLOBS_AT_ONCE) as threads:
            for done in [threads.submit(fetch, one) for one in missing]:
                done.result()

    def fetch(self, place: Place, digest: str) -> None:
        """Download a complete blob, and verify its digest. Raises ClientFailed and OriginAway."""
        known, at, summed = self.known.get(digest), 0, hashlib.sha256()
        for piece in self.read(place):
            if known is None:
                summed.update(piece)
            elif piece != known[at : at + len(piece)]:
                raise ClientFailed(f"{place.at_node}: wrong bytes from {at} on")
            at += len(piece)
        if at != len(known) if known is not None else f"sha256:{summed.hexdigest()}" != digest:
            raise ClientFailed(f"{place.at_node}: wrong bytes")

    def read(self, place: Place, span: ByteRange | None = None) -> Iterator[bytes | bytearray]:
        """Yield the bytes of a range, or of the complete content. Raises ClientFailed and OriginAway."""
        at, stop = (span.start, span.stop) if span else (0, None)
        fruitless = 0
        while True:
            wire, head, of_node = self._open(place, at, stop)
            before = at
            with wire:
                end_of_body = at + int(head.headers["content-length"])
                if stop is None and at == 0:
                    stop = end_of_body
                if end_of_body != stop:
                    raise ClientFailed(f"{place.at_node}: {end_of_body - at} bytes were announced from {at} to {stop}")
                end = End.WHOLE
                wire.allow_silence(self.body_seconds)
                while at < stop and end is End.WHOLE:
                    began = time.monotonic()
                    piece, end = wire.read(min(PIECE_BYTES, stop - at))
                    self.tally.got(len(piece), of_node=of_node, waited_seconds=time.monotonic() - began)
                    self.on_bytes(len(piece))
                    at += len(piece)
                    yield piece
            if at == stop:
                return
            if end is End.RESET:
                raise (ClientFailed if of_node else OriginAway)(f"{place.at_node}: reset at byte {at} of {stop}")
            fruitless = fruitless + 1 if at == before else 0
            if fruitless > FRUITLESS_MAX:
                raise (ClientFailed if of_node else OriginAway)(f"{place.at_node}: no data after byte {at}")
            self.tally.add(gone_on=1)

    def _document(self, place: Place, digest: str) -> bytes:
        data = b"".join(self.read(place))
        if f"sha256:{hashlib.sha256(data).hexdigest()}" != digest:
            raise ClientFailed(f"{place.at_node}: wrong bytes")
        return data

    def _open(self, place: Place, start: int, stop: int | None, method: str = "GET") -> tuple[Wire, Head, bool]:
        """The first successful response: its connection, its head, and whether it comes from the node."""
        asked = "" if not start and stop is None else f"bytes={start}-{'' if stop is None else stop - 1}"
        headers = {"Accept": _ACCEPT, "User-Agent": self.agent, **({"Range": asked} if asked else {})}
        attempts = self._attempts(place)
        why: object = None
        repetitions = 0
        while attempts:
            entry, target = attempts.pop(0)
            of_node = entry.is_node
            began = time.monotonic()
            with ExitStack() as stack:
                try:
                    wire = stack.enter_context(self.host.inside(partial(Wire, *entry.address)))
                    if entry.tls is not None:
                        wire.start_tls(entry.tls, entry.address[0], HANDSHAKE_SECONDS)
                    wire.allow_silence(self.head_seconds)
                    head = wire.begin(target, method=method, headers={**headers, **entry.headers})
                except TimeoutError as error:
                    if of_node and not self.may_node_be_late:
                        raise ClientFailed(f"{target}: the node does not answer") from error
                    why = error
                except (OSError, EOFError) as error:
                    why = error
                else:
                    self.tally.got(0, of_node=of_node, waited_seconds=time.monotonic() - began)
                    self._check(target, head, asked, start, of_node=of_node)
                    if head.status in (200, 206):
                        stack.pop_all()
                        return wire, head, of_node
                    why = head.status
                    if head.status == 408 and (repetitions := repetitions + 1) <= REPETITIONS_MAX:
                        attempts.insert(0, (entry, target))
                        continue
            repetitions = 0
            if of_node:
                self.tally.add(turned_to_origin=1)
        raise OriginAway(f"{place.at_origin}: {why}")

    def _attempts(self, place: Place) -> list[tuple[HostEntry, str]]:
        """The servers that the client asks in turn, each with its request target."""
        entries = [HostEntry(place.origin, is_node=False)]
        if self.hosts_toml and place.at_node.startswith("/v2/"):
            entries = list(self.hosts_toml)
        elif self.node is not None:
            entries.insert(0, HostEntry(self.node, is_node=True))
        return [(entry, place.at_node if entry.is_node else place.at_origin) for entry in entries]

    @staticmethod
    def _check(target: str, head: Head, asked: str, start: int, *, of_node: bool) -> None:
        """Check that a response is correct, or lets the client fall back.

        After any other response of a mirror, containerd's pull would fail.
        """
        if head.status not in (200, 206):
            if of_node and head.status not in (404, 408) and head.status < 500:
                raise ClientFailed(f"{target}: the node answered {head.status}")
            return
        if head.status != (206 if asked else 200):
            raise ClientFailed(f"{target}: answered {head.status} to {asked or 'a request without a range'}")
        if asked and not head.headers["content-range"].startswith(f"bytes {start}-"):
            raise ClientFailed(f"{target}: answered {head.headers['content-range']} to {asked}")


def read_hosts_toml(path: Path) -> list[HostEntry]:
    """The servers of a `hosts.toml` that only peerd has written, in containerd's order: the hosts, then `server`."""
    settings = tomllib.loads(path.read_text())
    entries = []
    for url, table in (*settings["host"].items(), (settings["server"], {})):
        parts = urlsplit(url)
        address = str(parts.hostname), parts.port or (443 if parts.scheme == "https" else 80)
        tls = None
        if parts.scheme == "https":
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.load_verify_locations(path.parent / table["ca"])
        headers = {"Host": parts.netloc, **table.get("header", {})}
        entries.append(HostEntry(address, url != settings["server"], headers, tls))
    return entries


def in_registry(origin: Address, name: str, repository: str) -> Callable[[str], Place]:
    """Where the items of a repository are: at a node, with `name` as the registry's name, and at the registry."""
    return lambda what: Place(f"/v2/{repository}/{what}?ns={name}", origin, f"/v2/{repository}/{what}")


def at_url(origin: Address, path: str) -> Place:
    """Where to find a file of a blob store."""
    return Place(f"/blobs/http://{origin[0]}:{origin[1]}{path}", origin, path)

"""Measures a node's throughput on loopback, compared with nginx and Go's net/http.

nginx has one worker and tcp_nopush off, its fastest settings here.

    python -m bench.dataplane [hot tls cold small] [--rounds 3] [--seconds 2] [--against OTHER]

hot    random ranges of 1 MiB and 64 KiB over 8 connections, and a whole file of 512 MiB, from the cache, through
       `/blobs`
tls    ranges of 1 MiB over 8 connections with client certificates, from the listener for peers
cold   ranges of 1 MiB that are not cached yet, from upstream through the cache to the client, with all bytes hashed;
       compared with nginx's proxy_cache, which does not hash
small  a manifest of 2 KiB, and ranges of 4 KiB, over 32 connections

All servers are measured alternately in each round, and the median of the rounds counts. Before each `cold` measurement,
cached data is written to disk, and free memory is obtained from the host. `--against` adds another version of peerd.
"""

import argparse
import hashlib
import json
import mmap
import os
import random
import shutil
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from operator import attrgetter, methodcaller
from pathlib import Path

from bench.client import Load, Request, load
from bench.report import print_table
from bench.servers import cpu_seconds, free_port, running, running_nginx, running_node
from tests.support.needs import Missing
from tests.support.releases import program_of

MIB = 1 << 20
SIZE = 512 * MIB
COLD_CHUNKS = 160
"""Chunks per round, each requested once."""

COLD_ROUNDS_TIMES = 4
"""A round takes only a fifth of a second, so its results vary more and need more rounds."""

BACKED_BYTES = 1 << 30
"""More memory than one `cold` measurement needs."""

MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"

GO = """
package main

import (
	"net/http"
	"os"
)

func main() {
	http.Handle("/", http.FileServer(http.Dir(os.Args[2])))
	panic(http.ListenAndServe(os.Args[1], nil))
}
"""

PROXY = """
    proxy_cache_path {folder}/proxied levels=1:2 keys_zone=k:16m max_size=8g use_temp_path=off;
    upstream store {{ server 127.0.0.1:{store}; keepalive 32; }}
"""


Row = tuple[str, ...]

Programs = Mapping[str, Path | None]
"""The versions of peerd by their names in the tables. The last one, None, is this version."""


@dataclass
class Server:
    """A server in the comparison: its address, and the results and CPU times of all rounds."""

    name: str
    port: int
    process: subprocess.Popen[bytes]
    tls: ssl.SSLContext | None = None
    loads: list[Load] = field(default_factory=list)
    cpu: list[float] = field(default_factory=list)

    @property
    def is_node(self) -> bool:
        """Whether this is a version of peerd."""
        return self.name.startswith("peerd")

    def measure(self, next_request: Callable[[], Request | None], connections: int, seconds: float) -> None:
        """Measure one round."""
        before = cpu_seconds(self.process.pid)
        done = load(
            self.port,
            next_request,
            connections=connections,
            seconds=seconds,
            tls=self.tls,
            may_be_busy=self.tls is not None,  # The peer listener answers 503 when it is busy.
        )
        self.cpu.append((cpu_seconds(self.process.pid) - before) / (done.body_bytes / (1 << 30)))
        self.loads.append(done)

    def median(self, of: Callable[[Load], float]) -> float:
        """Return the median over all rounds."""
        return statistics.median(map(of, self.loads))


def main() -> int:
    """Measure and print; returns 1 if a program is missing."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", choices=[*PARTS, []], help="parts to run (default: all)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration per server and round")
    parser.add_argument("--against", type=program_of, help="a release, or the program of another version")
    arguments = parser.parse_args()
    programs = {"peerd, other version": arguments.against} if arguments.against else {}
    programs["peerd"] = None
    rows: list[Row] = []
    for part in arguments.parts or PARTS:
        with tempfile.TemporaryDirectory(prefix="peerd-bench-") as folder, ExitStack() as stack:
            try:
                rows += PARTS[part](Path(folder), stack, programs, arguments.rounds, arguments.seconds)
            except Missing as error:
                print(error)
                return 1
    print_table(("reads", "connections", "peerd", "nginx", "Go net/http", "peerd, 99th percentile"), rows)
    return 0


def compare(
    title: str,
    servers: Sequence[Server],
    requests: Callable[[Server], Callable[[], Request | None]],
    *,
    connections: int,
    rounds: int,
    seconds: float,
    small: bool = False,
    before: Callable[[], None] = lambda: None,
) -> Row:
    """Measure all servers alternately, print the details, and return a row of the table; the last server is peerd.

    `before` is called before each measurement.
    """
    for server in servers:
        server.loads.clear()
        server.cpu.clear()
    for _ in range(rounds):
        for server in servers:
            before()
            server.measure(requests(server), connections, seconds)
    rate: Callable[[Load], float] = attrgetter("requests_per_second" if small else "gib_per_second")
    rate_format = "{:,.0f} requests/s" if small else "{:.2f} GiB/s"
    rates = {server.name: rate_format.format(server.median(rate)) for server in servers}
    ours = servers[-1]
    print(f"{title}, {connections} at once:")
    for server in servers:
        ratio = "" if server is ours else f"; peerd has {ours.median(rate) / server.median(rate):.2f} of this speed"
        print(
            f"  {server.name}: {rates[server.name]}, {statistics.median(server.cpu):.2f} CPU s/GiB{ratio}", flush=True
        )
    latency = f"{1000 * ours.median(methodcaller('latency', 0.99)):.0f} ms"
    return title, str(connections), *(rates.get(name, "") for name in ("peerd", "nginx", "Go net/http")), latency


def random_ranges(target: str, size: int, count: int, offset: int = 0) -> Callable[[], Request]:
    """Return a function that creates requests for random ranges of `count` bytes, aligned except for `offset`."""
    rng = random.Random(1)

    def next_request() -> Request:
        at = rng.randrange(size // count - 1) * count + offset
        return target, {"Range": f"bytes={at}-{at + count - 1}"}

    return next_request


def make_file(path: Path, size: int) -> None:
    """Create a file with random bytes."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        for _ in range(size // MIB):
            file.write(os.urandom(MIB))


def read_whole(port: int, target: str) -> None:
    """Load a file into the cache."""
    load(port, iter_once([(target, {})]), connections=1)


def iter_once(requests: Sequence[Request]) -> Callable[[], Request | None]:
    """Return a function that returns each request once."""
    left: Iterator[Request] = iter(requests)
    return lambda: next(left, None)


def go_server(folder: Path, stack: ExitStack) -> list[Server]:
    """Start Go's net/http for the same files; returns an empty list if Go is not installed."""
    go = shutil.which("go") or "/usr/local/go/bin/go"
    if not Path(go).exists():
        print("Go is not installed; skipping net/http")
        return []
    (folder / "srv").mkdir()
    (folder / "srv" / "main.go").write_text(GO)
    (folder / "srv" / "go.mod").write_text("module srv\n\ngo 1.19\n")
    subprocess.run([go, "build", "-o", "srv", "."], cwd=folder / "srv", check=True)
    port = free_port()
    process = stack.enter_context(running([folder / "srv" / "srv", f"127.0.0.1:{port}", folder / "files"], port))
    return [Server("Go net/http", port, process)]


def start_nodes(folder: Path, stack: ExitStack, programs: Programs, *options: str) -> Iterator[Server]:
    """Start a node of each version."""
    for name, program in programs.items():
        port = free_port()
        yield Server(name, port, stack.enter_context(running_node(folder / str(port), port, *options, program=program)))


def start_servers(folder: Path, stack: ExitStack, programs: Programs) -> tuple[list[Server], int]:
    """Start nginx, which is also upstream, Go, and the nodes with `blob` in their caches.

    Returns them and the port of nginx.
    """
    store = free_port()
    manifests = f"location /v2/ {{ default_type {MANIFEST_TYPE}; }}"
    nginx = stack.enter_context(running_nginx(folder, store, f"server {{ listen 127.0.0.1:{store}; {manifests} }}"))
    nodes = list(start_nodes(folder, stack, programs, "--registry", f"r.test=http://127.0.0.1:{store}"))
    for node in nodes:
        read_whole(node.port, f"/blobs/http://127.0.0.1:{store}/blob")
    return [Server("nginx", store, nginx), *go_server(folder, stack), *nodes], store


def hot(folder: Path, stack: ExitStack, programs: Programs, rounds: int, seconds: float) -> Iterator[Row]:
    """Measure reads from the cache."""
    make_file(folder / "files" / "blob", SIZE)
    servers, store = start_servers(folder, stack, programs)

    def target(server: Server) -> str:
        return f"/blobs/http://127.0.0.1:{store}/blob" if server.is_node else "/blob"

    def ranges(count: int, offset: int = 0) -> Callable[[Server], Callable[[], Request]]:
        return lambda server: random_ranges(target(server), SIZE, count, offset)

    def whole(server: Server) -> Callable[[], Request | None]:
        return iter_once([(target(server), {})] * 4)

    yield compare(
        "ranges of 1 MiB", servers, ranges(MIB),
        connections=8, rounds=rounds, seconds=seconds,
    )  # fmt: skip
    yield compare(
        "1 MiB across two chunks", servers, ranges(MIB, MIB // 2),
        connections=8, rounds=rounds, seconds=seconds,
    )  # fmt: skip
    yield compare(
        "ranges of 64 KiB", servers, ranges(64 << 10),
        connections=8, rounds=rounds, seconds=seconds,
    )  # fmt: skip
    yield compare(
        "a whole file of 512 MiB", servers, whole,
        connections=1, rounds=rounds, seconds=1e9,
    )  # fmt: skip


def wait_for_members(node_port: int, count: int) -> None:
    """Wait until a node sees `count` live members. Raises TimeoutError after a minute."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with urllib.request.urlopen(f"http://127.0.0.1:{node_port}/api/v1/members") as answer:
            if sum(member["state"] == "alive" for member in json.load(answer)["members"]) == count:
                return
        time.sleep(0.1)
    raise TimeoutError(f"{count} nodes did not find each other")


def tls(folder: Path, stack: ExitStack, programs: Programs, rounds: int, seconds: float) -> Iterator[Row]:
    """Measure reads by another node."""
    make_file(folder / "files" / "blob", SIZE // 2)
    authority = folder / "ca"
    peerd = [sys.executable, "-m", "app.cli", "certs"]
    subprocess.run([*peerd, "init", "--out", authority], check=True, stdout=subprocess.DEVNULL)
    for name in ("node", "other"):
        command = [*peerd, "issue", "--name", name, "--ip", "127.0.0.1", "--out", authority]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    store, secure = free_port(), free_port()
    own = f"ssl_certificate {authority}/node.crt; ssl_certificate_key {authority}/node.key;"
    checked = f"ssl_client_certificate {authority}/ca.crt; ssl_verify_client on; ssl_protocols TLSv1.3;"
    config = f"server {{ listen 127.0.0.1:{store}; }} server {{ listen 127.0.0.1:{secure} ssl; {own} {checked} }}"
    nginx = stack.enter_context(running_nginx(folder, store, config))

    def member(program: Path | None, name: str, port: int, *options: str) -> subprocess.Popen[bytes]:
        files = {"--tls-ca": "ca.crt", "--tls-cert": f"{name}.crt", "--tls-key": f"{name}.key"}
        certificate_options = [part for option, file in files.items() for part in (option, f"{authority}/{file}")]
        return stack.enter_context(
            running_node(
                folder / str(port),
                port,
                "--node-name",
                name,
                "--membership",
                "static",
                *certificate_options,
                *options,
                program=program,
            )
        )

    def listener_options(peer: int, gossiping: int) -> tuple[str, ...]:
        return "--peer-addr", f"127.0.0.1:{peer}", "--gossip-addr", f"127.0.0.1:{gossiping}"

    context = ssl.create_default_context(cafile=authority / "ca.crt")
    context.check_hostname = False
    context.load_cert_chain(authority / "other.crt", authority / "other.key")
    servers = [Server("nginx", secure, nginx, context)]
    for name, program in programs.items():
        node_port, peers, gossip = (free_port() for _ in range(3))
        node = member(program, "node", node_port, *listener_options(peers, gossip))
        # The peer listener only answers members, so the client uses the certificate of this second node.
        member(
            program, "other", free_port(), *listener_options(free_port(), free_port()), "--join", f"127.0.0.1:{gossip}"
        )
        wait_for_members(node_port, 2)
        read_whole(node_port, f"/blobs/http://127.0.0.1:{store}/blob")
        servers.append(Server(name, peers, node, context))
    with urllib.request.urlopen(f"http://127.0.0.1:{node_port}/api/v1/contents") as answer:
        [key] = [content["key"] for content in json.load(answer)["contents"]]

    def ranges(server: Server) -> Callable[[], Request]:
        return random_ranges(f"/contents/{key}" if server.is_node else "/blob", SIZE // 2, MIB)

    yield compare(
        "1 MiB for a peer, mutual TLS", servers, ranges,
        connections=8, rounds=rounds, seconds=seconds,
    )  # fmt: skip


def cold(folder: Path, stack: ExitStack, programs: Programs, rounds: int, _seconds: float) -> Iterator[Row]:
    """Measure reads that need a download from upstream."""
    rounds *= COLD_ROUNDS_TIMES
    total = COLD_CHUNKS * rounds
    make_file(folder / "files" / "blob", total * MIB)
    with (folder / "files" / "blob").open("rb") as blob:
        for number in range(total):
            path = folder / "files" / "c" / str(number)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(blob.read(MIB))
    store, proxy = free_port(), free_port()
    config = PROXY.format(folder=folder, store=store) + (
        f"server {{ listen 127.0.0.1:{proxy}; location / {{ proxy_pass http://store; proxy_http_version 1.1;"
        ' proxy_set_header Connection ""; proxy_cache k; proxy_cache_valid 200 1h; } }'
    )
    stack.enter_context(running_nginx(folder, store, f"server {{ listen 127.0.0.1:{store}; }}"))
    (folder / "proxy").mkdir()
    nginx = stack.enter_context(running_nginx(folder / "proxy", proxy, config))
    servers = [Server("nginx", proxy, nginx), *start_nodes(folder, stack, programs, "--no-prefetch")]
    for connections in (1, 4):
        numbers = random.Random(2).sample(range(total), total)
        left = {server.name: list(numbers) for server in servers}

        # Upstream ignores this query, but caches treat it as another file.
        def fresh(
            server: Server, left: dict[str, list[int]] = left, query: str = f"connections={connections}"
        ) -> Callable[[], Request | None]:
            chunks = [left[server.name].pop() for _ in range(COLD_CHUNKS)]
            if server.is_node:
                url = f"/blobs/http://127.0.0.1:{store}/blob?{query}"
                return iter_once([(url, {"Range": f"bytes={n * MIB}-{(n + 1) * MIB - 1}"}) for n in chunks])
            return iter_once([(f"/c/{number}?{query}", {}) for number in chunks])

        yield compare(
            "1 MiB that is not cached yet", servers, fresh,
            connections=connections, rounds=rounds, seconds=1e9, before=lambda: prepare_memory(folder),
        )  # fmt: skip


def prepare_memory(folder: Path) -> None:
    """Write cached data to disk and drop it from memory, so that no measurement includes an earlier write-back.

    Also make the host provide free memory. A virtual machine may return free memory to its host in blocks of 2 MiB or
    more ("free page reporting" in the kernel's documentation). The next program that uses such a block waits for the
    host, ten times as long as the write takes. Programs that write much at a time, like a node, get memory from such
    blocks; those that write little, like nginx, get small free pieces.
    """
    os.sync()
    for top, folders, names in os.walk(folder):
        if Path(top) == folder:
            folders.remove("files")  # These are the files of upstream.
        for name in names:
            with suppress(OSError), Path(top, name).open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with mmap.mmap(-1, BACKED_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)  # Otherwise it would also get small pieces.
        for page in range(0, BACKED_BYTES, mmap.PAGESIZE):
            memory[page] = 1


def small(folder: Path, stack: ExitStack, programs: Programs, rounds: int, seconds: float) -> Iterator[Row]:
    """Measure small requests, which are mostly overhead."""
    nothing = {
        "mediaType": "application/vnd.oci.empty.v1+json",
        "digest": f"sha256:{hashlib.sha256(b'{}').hexdigest()}",
    }
    document = {
        "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": {**nothing, "size": 2}, "layers": [],
        "annotations": {"padding": "x" * 1700},
    }  # fmt: skip
    manifest = json.dumps(document).encode()
    path = f"/v2/app/manifests/sha256:{hashlib.sha256(manifest).hexdigest()}"
    place = folder / "files" / path.removeprefix("/")
    place.parent.mkdir(parents=True)
    place.write_bytes(manifest)
    make_file(folder / "files" / "blob", 64 * MIB)
    servers, store = start_servers(folder, stack, programs)

    def manifests(server: Server) -> Callable[[], Request]:
        # Any other client's request for a manifest begins a pull, and so goes to the registry.
        return lambda: (f"{path}?ns=r.test" if server.is_node else path, {"User-Agent": "containerd/2.0.0"})

    def ranges(server: Server) -> Callable[[], Request]:
        target = f"/blobs/http://127.0.0.1:{store}/blob" if server.is_node else "/blob"
        return random_ranges(target, 64 * MIB, 4 << 10)

    yield compare(
        "a manifest of 2 KiB", servers, manifests, connections=32, rounds=rounds, seconds=seconds, small=True,
    )  # fmt: skip
    yield compare(
        "ranges of 4 KiB", servers, ranges, connections=32, rounds=rounds, seconds=seconds, small=True,
    )  # fmt: skip


PARTS: dict[str, Callable[[Path, ExitStack, Programs, int, float], Iterator[Row]]] = {
    "hot": hot,
    "tls": tls,
    "cold": cold,
    "small": small,
}

if __name__ == "__main__":
    sys.exit(main())

"""Plays a workload on a machine of its own, with a small disk."""

import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.containerd.fleet import HostedNode
from tests.containerd.network import Host, network
from tests.search.compare.costs import Clock, running_clock
from tests.search.compare.store import Record, Store, running_store
from tests.search.compare.workloads import CHUNK, Client, File, Workload
from tests.support import made
from tests.support.disks import memory_disk
from tests.support.hosted import DOOR, GOSSIP_PORT, PEER_PORT, SERF_PORT
from tests.support.nodes import end_node, is_ready
from tests.support.program import Program

_DISK_BYTES, _AMPLE_DISK_BYTES = 320 * CHUNK, 2000 * CHUNK
"""Of a disk that another program fills, and of one that has room for the largest cache."""
_BEGUN_CHUNKS = 4
"""When the first client has read these, the second begins and the room shrinks."""
_PAUSE_SECONDS, _LONG_PAUSE_SECONDS = 0.04, 0.4
"""Of a slow client after each chunk: usually, and while a fast one runs, which it should outlast."""
_ATTEMPTS, _RETRY_SECONDS, _SILENCE_SECONDS_MAX = 3, 0.2, 60

Records = dict[File, Record]


def play(workload: Workload, program: Sequence[str]) -> tuple[Records, Records]:
    """What has happened to each file without and with peerd. `program` is the command of peerd."""
    contents = {file: made.content(file.name, file.size) for file in workload.files}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="peerd-tests-")))
        host = stack.enter_context(network()).host(1)
        host.inside(_limit_socket_buffers)
        disk_bytes = _AMPLE_DISK_BYTES if workload.room == "ample" else _DISK_BYTES
        disk = stack.enter_context(memory_disk(folder, disk_bytes))
        direct, store = (stack.enter_context(running_store(host, workload, contents)) for _ in range(2))

        def keep(*files: File | None) -> None:
            entries = [{"url": store.url + store.targets[file]} for file in files if file]
            (folder / "new.yaml").write_text(json.dumps({"keep": entries}))
            (folder / "new.yaml").replace(folder / "keep.yaml")

        keep(workload.kept)
        options = ["--cache-dir", f"{disk}/cache", "--cache-size", str(workload.cache_chunks * CHUNK)]
        options += ["--keep-file", f"{folder}/keep.yaml", "--registry", f"registry.test={store.url}"]
        node = stack.enter_context(_running_node(folder, host, [*program, "serve", *options]))
        clock = stack.enter_context(running_clock(node))
        pool, without = stack.enter_context(ThreadPoolExecutor()), _Side(host, direct, clock, with_peerd=False)
        the_list = Client(tuple(filter(None, [workload.kept, workload.listed])))
        plays = [pool.submit(without.play, workload), pool.submit(without.download, the_list)]

        if workload.kept:
            node.program.wait_until(lambda: node.metric("peerd_goals", state="ready") == 1, "keeping a file")
        if workload.room == "little":
            _fill(disk, workload)
            node.program.wait_until(lambda: node.metric("peerd_cache_disk_full") == 1, "short of room")
        if workload.listed:
            keep(*the_list.files)
            node.program.wait_until(lambda: store.records[workload.listed].cost.requests > 0, "reading its list")
        _Side(host, store, clock, with_peerd=True, fill_disk=partial(_fill, disk, workload)).play(workload)
        if workload.room == "ample":
            node.program.wait_until(
                lambda: node.metric("peerd_goals", state="ready") == len(the_list.files), "filling its list"
            )
        for one in plays:
            one.result()
    return direct.records, store.records


def _limit_socket_buffers() -> None:
    """Of this host only. Otherwise they would take most of a file, and hide a slow client."""
    for name in ("tcp_rmem", "tcp_wmem"):
        Path("/proc/sys/net/ipv4", name).write_text(f"4096 {CHUNK} {CHUNK}")


@contextmanager
def _running_node(folder: Path, host: Host, serve: Sequence[str]) -> Iterator[HostedNode]:
    command = host.command(
        *serve,
        *("--chunk-size", str(CHUNK), "--upstream-allow", "127.0.0.0/8", "--hub", "hf=http://127.0.0.1:9"),
        *("--containerd-socket", folder / "absent.sock", "--hosts-dir", folder / "hosts", "--log-format", "text"),
    )
    program = Program("peerd", command, folder / "node.log", ready=lambda: host.inside(lambda: is_ready(*DOOR)))
    node = HostedNode("node", *DOOR, PEER_PORT, GOSSIP_PORT, SERF_PORT, program, host)
    try:
        program.wait_until_ready()
        yield node
    finally:
        end_node(node)


def _fill(disk: Path, workload: Workload) -> None:
    """Let another program take its share of the disk, as far as that is free by now."""
    if workload.room == "ample":
        return
    share, left = (1.0, 0) if workload.room == "vanishes" else (0.85, 16 * CHUNK)
    with (disk / "other").open("ab") as file, suppress(OSError):
        stat, size = os.statvfs(disk), file.tell()
        stop = min(int(share * _DISK_BYTES), size + stat.f_bavail * stat.f_frsize - left)
        for start in range(size, stop, CHUNK):  # In steps, because a call that fails gives all its space back.
            os.posix_fallocate(file.fileno(), start, min(CHUNK, stop - start))


@dataclass
class _Side:
    """The clients of one side. They check each byte, and resume after a failure."""

    host: Host
    store: Store
    clock: Clock
    with_peerd: bool
    fill_disk: Callable[[], None] = lambda: None
    _has_begun: threading.Event = field(default_factory=threading.Event)
    _pause_seconds: float = _PAUSE_SECONDS

    def play(self, workload: Workload) -> None:
        with ThreadPoolExecutor(1) as pool:
            first = pool.submit(self.download, workload.first)
            first.add_done_callback(lambda _: self._has_begun.set())
            if workload.second is not None:
                self._has_begun.wait()
                self._pause_seconds = _PAUSE_SECONDS if workload.second.is_slow else _LONG_PAUSE_SECONDS
                self.download(workload.second)
                self._pause_seconds = _PAUSE_SECONDS
            first.result()

    def download(self, client: Client) -> None:
        for file in client.files:
            record, since = self.store.records[file], self.clock.seconds
            for position in self._positions(file):
                record.cost.silence = max(record.cost.silence, self.clock.seconds - since)
                if position >= _BEGUN_CHUNKS * CHUNK:
                    self.fill_disk()
                    self._has_begun.set()
                if client.is_slow:
                    record.slowly_read += 1
                    time.sleep(self._pause_seconds)
                since = self.clock.seconds

    def _positions(self, file: File) -> Iterator[int]:
        """Download a file, and yield the position after each chunk."""
        store, position = self.store, 0
        address, target, failures = ("127.0.0.1", store.port), store.targets[file], store.records[file].failures
        if self.with_peerd:
            address = DOOR
            target = f"{target}?ns=registry.test" if file.kind == "layer" else f"/blobs/{store.url}{target}"
        for _ in range(_ATTEMPTS):
            with closing(HTTPConnection(*address, timeout=_SILENCE_SECONDS_MAX)) as connection:
                self.host.inside(connection.connect)
                connection.request("GET", target, headers={"Range": f"bytes={position}-"} if position else {})
                with connection.getresponse() as response, suppress(HTTPException):
                    position = 0 if response.status == 200 else position
                    while response.status in (200, 206) and (data := response.read(CHUNK)):
                        assert store.contents[file].startswith(data, position), f"wrong bytes of {file} at {position}"
                        position += len(data)
                        yield position
            if position == file.size:
                return
            failures.append(f"{response.status} at byte {position}")
            time.sleep(_RETRY_SECONDS)
        raise AssertionError(f"{file} from {target}: {failures}")

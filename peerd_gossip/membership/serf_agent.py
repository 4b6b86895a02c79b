"""A Serf agent as a child process: configuration, start and stop.

An agent survives when its parent is killed with SIGKILL, and keeps its port. Therefore `setpriv` makes the kernel kill
the agent when this process dies. If an old agent survives anyway, it is never mistaken for ours: each start uses a new
RPC port and RPC key, and a bind address in use is an error.
"""

import asyncio
import base64
import binascii
import ipaddress
import json
import logging
import os
import re
import secrets
import shutil
import socket
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from peerd_gossip._tasks import owned_tasks
from peerd_gossip.errors import MembershipError, SerfUnavailable
from peerd_gossip.member import join_address, split_address
from peerd_gossip.throttle import Throttle

log = logging.getLogger(__name__)

TAG_BYTES_MAX = 512  # Serf's limit for the encoded tags
SNAPSHOT = "serf.snapshot"

LOG_LINES_KEPT = 20
LOG_LINE_BYTES_MAX = 64 << 10

REPEAT_S = 600.0
"""A warning of the Serf agent is logged at most once in this many seconds. The agent repeats some warnings every second
while their cause lasts."""
WARNINGS_MAX = 64

_EXPECTED = ("Serf shutdown detected, quitting", "agent: error joining")
"""Warnings of the Serf agent that are logged only at debug level. A shutdown is normal after this node has asked to
leave, and failed joins are already logged by `serf_join`."""

_VARIABLE = re.compile(r"\S*\d\S*")
"""Matches the words in a log line that vary between repetitions of a warning: times, addresses, and the names of nodes,
which end with a number."""


@dataclass(frozen=True, slots=True)
class SerfTiming:
    """The intervals and timeouts of membership by Serf, in seconds."""

    start_s: float = 10.0
    """Timeout for an agent to answer after its start."""
    sync_s: float = 5.0
    """Time between two checks of the agent's member counts. If a count changes, the full list is read."""
    full_read_min_s: float = 0.25
    """Minimum time between two reads of the agent's full member list."""
    full_read_max_s: float = 60.0
    """Maximum time between two reads of the agent's full member list. These regular reads notice changes whose event
    was lost. For 3,000 members, a read blocks the event loop for 50 ms."""
    join_s: float = 1.0
    """The first pause between attempts to join while no other node has been reached. The pause doubles after each
    attempt, up to `10 * join_s`."""
    settle_s: float = 15.0
    """How long a restarted agent gets to find all members again. During this time, members that are missing from its
    list do not count as failed."""
    restart_s: float = 0.5
    """The first pause before a lost agent is restarted or reconnected. It doubles while attempts fail, up to `10 *
    restart_s`. There is no pause if the agent has worked for at least `settle_s`."""
    merge_s: float = 30.0
    """Maximum time between two attempts to join those addresses in `SerfConfig.join` at which no member is known. The
    attempts merge groups of agents that have formed separately, during a simultaneous start or a network partition.
    Serf itself never searches outside its own group."""
    group_merge_s: float = 5.0
    """The average time between two attempts of a whole group of connected agents to find other groups. Each agent waits
    `min(group_merge_s * agents, merge_s)` between its own attempts."""
    leave_s: float = 5.0
    """Timeout for leaving the cluster."""


@dataclass(frozen=True, slots=True)
class SerfConfig:
    """Configuration of membership by Serf.

    Without `rpc_addr`, a new agent is started with `bind` and the other fields.

    With `rpc_addr`, an existing agent is used. This member's name and addresses are set as tags on that agent. When
    this member leaves, the tags are removed, and the agent stays in its cluster. If this process is killed, the tags
    remain, so the member still seems to be alive.
    """

    join: Sequence[str] = ()
    """`host:port` of other agents' bind addresses (default port: 7946). Names are resolved. Most addresses may be
    dead."""
    bind: str = "0.0.0.0:7946"
    advertise: str | None = None
    """`host:port` at which others reach the agent. Without a port Serf advertises 7946, whatever `bind` says."""
    key: str | None = None
    """Encryption key in base64; `read_key` reads it from a file. Without a key, Serf traffic is not encrypted."""
    state: Path | None = None
    """Directory where the agent saves known members, to find them after a restart."""
    rpc_addr: str | None = None
    rpc_auth: str | None = None
    """The token that the agent at `rpc_addr` requires (its setting `rpc_auth`). `read_rpc_token` reads the token from a
    file."""
    previous_port: int | None = None
    """The cluster's old Serf port, if the port has been changed. The nodes in `join` are also tried at this port, so
    that agents on both ports form one cluster during a rolling update."""
    executable: str = "serf"
    profile: str = "lan"
    timing: SerfTiming = SerfTiming()


def read_key(path: Path) -> str:
    """Read the encryption key from a file; raises MembershipError if it is invalid."""
    try:
        key = path.read_text("ascii").strip()
        size = len(base64.b64decode(key, validate=True))
    except (OSError, UnicodeDecodeError, binascii.Error) as error:
        raise MembershipError(f"cannot read a Serf key from {path}: {error}") from error
    if size not in (16, 24, 32):
        raise MembershipError(
            f"the Serf key in {path} has {size} bytes; expected 16, 24 or 32 (`serf keygen` creates one)"
        )
    return key


def read_rpc_token(path: Path) -> str:
    """Read the token of an agent's `rpc_auth` from a file; raises MembershipError if there is none."""
    try:
        token = path.read_text("utf-8-sig").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise MembershipError(f"cannot read the Serf agent's RPC token from {path}: {error}") from error
    if not token:
        raise MembershipError(f"expected the Serf agent's RPC token in {path}, which is empty")
    return token


def check_tags(tags: Mapping[str, str]) -> None:
    """Raise MembershipError if the tags exceed Serf's size limit."""
    size = 4 + sum(6 + len(key.encode()) + len(value.encode()) for key, value in tags.items())
    if size > TAG_BYTES_MAX:
        raise MembershipError(
            f"this member's addresses, zone and version take {size} bytes as Serf tags; the limit is {TAG_BYTES_MAX}"
        )


def saved_addresses(config: SerfConfig) -> dict[str, str]:
    """Return the addresses of the agents that were alive when our agent last ran, by their names in Serf.

    The caller uses them to rejoin quickly. The agent would also rejoin them by itself, but it tries them one after the
    other, and waits ten seconds for each dead agent.
    """
    addresses: dict[str, str] = {}
    if config.state is None or config.rpc_addr is not None:
        return addresses
    with suppress(OSError):
        for line in (config.state / SNAPSHOT).read_text("utf-8", "replace").splitlines():
            match line.split():
                case ["alive:", name, address]:
                    with suppress(ValueError):  # A line may be damaged.
                        host, port = split_address(address)
                        addresses[name] = join_address(str(ipaddress.ip_address(host)), port)
                case ["not-alive:", name]:
                    addresses.pop(name, None)
    return addresses


def forget_names(snapshot: Path, prefix: str) -> None:
    """Remove this node's earlier incarnations, whose names begin with `prefix`, from a Serf snapshot.

    Otherwise the agent would find its own address in the snapshot under an old name. It would join itself, count that
    as a success, and try no other address.
    """
    with suppress(FileNotFoundError):
        lines = snapshot.read_text("utf-8", "replace").splitlines(keepends=True)
        kept = [line for line in lines if not line.startswith((f"alive: {prefix}", f"not-alive: {prefix}"))]
        if kept != lines:
            replacement = snapshot.with_suffix(".new")
            replacement.write_text("".join(kept))
            replacement.replace(snapshot)


@dataclass(frozen=True, slots=True)
class Agent:
    """A running agent, with the address and key of its RPC, and the last lines of its log."""

    rpc_addr: str
    auth_key: str
    process: asyncio.subprocess.Process
    last_lines: deque[str]


@asynccontextmanager
async def agent_running(config: SerfConfig, name: str, tags: Mapping[str, str]) -> AsyncIterator[Agent]:
    """Run a Serf agent within this block. At the end of the block, kill the agent if it is still running.

    Raises SerfUnavailable if it cannot be started. The caller must check whether the agent answers.
    """
    serf = shutil.which(config.executable)
    setpriv = shutil.which("setpriv")
    if serf is None or setpriv is None:
        missing = config.executable if serf is None else "setpriv"
        raise SerfUnavailable(f"{missing} not found: install Debian's packages serf and util-linux")
    rpc_addr = f"127.0.0.1:{_free_port()}"
    auth_key = secrets.token_urlsafe(24)
    ours = {"rpc_addr": rpc_addr, "rpc_auth": auth_key, "tags": dict(tags)}
    with _in_pipe(json.dumps(_configuration(config, name) | ours).encode()) as file:
        process = await asyncio.create_subprocess_exec(
            setpriv, "--pdeathsig", "KILL", serf, "agent", "-config-file", f"/proc/self/fd/{file}",
            pass_fds=[file],
            env=os.environ | {"GOMAXPROCS": "1"},  # further threads of Go would spin, which a busy node cannot afford
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            limit=LOG_LINE_BYTES_MAX,
            start_new_session=True,  # Ctrl-C only reaches this process, which then stops the agent
        )  # fmt: skip
    agent = Agent(rpc_addr, auth_key, process, deque(maxlen=LOG_LINES_KEPT))
    try:
        async with owned_tasks() as tasks:
            tasks.start(_read_log(agent), name="serf agent's log")
            yield agent
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
        await process.wait()


@contextmanager
def _in_pipe(content: bytes) -> Iterator[int]:
    """Yield the file descriptor of a pipe from which `content` can be read.

    A pipe is used because the content includes keys, and a file would remain if this process were killed. Writing does
    not block: a pipe takes at least 4 KiB without a reader (pipe(7)), and Serf allows only 512 bytes for the tags.
    """
    reading, writing = os.pipe()
    try:
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(content)
        yield reading
    finally:
        os.close(reading)


def _configuration(config: SerfConfig, name: str) -> dict[str, object]:
    configuration: dict[str, object] = {
        "node_name": name,
        "bind": join_address(*split_address(config.bind)),
        "profile": config.profile,
        "leave_on_terminate": True,  # stopping a whole control group also stops the agent, which then leaves
        "log_level": "info",
    }
    if config.state is not None:
        snapshot = config.state / SNAPSHOT
        try:
            config.state.mkdir(parents=True, exist_ok=True)
            forget_names(snapshot, name.rpartition(".")[0] + ".")
        except OSError as error:  # the disk may be full; members are then found by joining
            log.warning("the Serf agent cannot save its known members: %s", error)
        else:
            configuration |= {"snapshot_path": str(snapshot), "rejoin_after_leave": True}
    if config.advertise is not None:
        configuration["advertise"] = config.advertise
    if config.key is not None:
        configuration["encrypt_key"] = config.key
    return configuration


def _free_port() -> int:
    """Return a port that is free now.

    If another program takes the port before the agent does, that start of the agent fails.
    """
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


async def _read_log(agent: Agent) -> None:
    stream = agent.process.stdout
    if stream is None:
        return
    warnings = Throttle(REPEAT_S, WARNINGS_MAX)
    while True:
        try:
            line = await stream.readline()
        except ValueError:  # a line longer than the limit; the rest is read as another line
            continue
        if not line:
            return
        if text := line.decode("utf-8", "replace").strip():
            agent.last_lines.append(text)
            log_line(text, warnings)


def log_line(line: str, warnings: Throttle) -> None:
    """Log a line of the agent's output.

    An unexpected warning or error is logged as a warning, unless it repeats a recent warning. Lines that differ only in
    times, addresses or node names count as repetitions. Repetitions and ordinary lines are logged at debug level.
    """
    is_warning = ("[ERR]" in line or "[WARN]" in line) and not any(expected in line for expected in _EXPECTED)
    if not (is_warning and warnings.warn(log, _VARIABLE.sub("", line), f"serf agent: {line}")):
        log.debug("serf agent: %s", line)

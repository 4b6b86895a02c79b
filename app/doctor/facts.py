"""The facts that `observe` collects and `checks` examines. Values only.

In each class, `error` is the system's reason why something is unknown, or None.
"""

import datetime as dt
from dataclasses import dataclass
from pathlib import Path

from app.containerd.config import ContainerdConfig
from app.settings import Address


@dataclass(frozen=True, slots=True)
class ContainerdFacts:
    """The containerd at a socket."""

    socket: Path
    version: str | None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class ConfigFacts:
    """containerd's `config.toml`, and the folder of mirror files that peerd writes to.

    Attributes:
        path: the file.
        config: its settings; None if it is missing or invalid, and `error` has the reason.
        mirror_folder: the folder.
        is_missing: whether there is no file.
        is_forbidden: whether only other users can read it.
        is_linked: whether peerd made the link that containerd needs to find the folder if `config_path` has several.
        is_newer: whether the file has changed since containerd started and read it.
    """

    path: Path
    config: ContainerdConfig | None
    mirror_folder: Path
    error: str | None = None
    is_missing: bool = False
    is_forbidden: bool = False
    is_linked: bool = False
    is_newer: bool = False


@dataclass(frozen=True, slots=True)
class MirrorFileFacts:
    """The file that containerd reads for one registry. `hosts` has its hosts in order; None if there is no file.

    `hidden` are files with settings in a later folder of `config_path`, which containerd does not read because of this
    one.
    `is_writable`: whether this process may write to the folder of mirror files.
    """

    registry: str
    file: Path
    hosts: tuple[str, ...] | None
    error: str | None = None
    hidden: tuple[str, ...] = ()
    is_writable: bool = True


@dataclass(frozen=True, slots=True)
class MirroringFacts:
    """What determines whether containerd asks this node. `mirror_url` is the URL that mirror files must contain."""

    containerd: ContainerdFacts
    config: ConfigFacts
    mirrors: tuple[MirrorFileFacts, ...]
    mirror_url: str


@dataclass(frozen=True, slots=True)
class EndpointFacts:
    """Whether peerd answers at the URL in the mirror files. `other_program` describes another program there, as a clause."""

    url: str
    error: str | None = None
    other_program: str | None = None


@dataclass(frozen=True, slots=True)
class OverlaybdFacts:
    """overlaybd's configuration file, the node's `--http-addr`, and the names and addresses of this machine."""

    file: Path
    listener: Address
    content: bytes = b""
    own_hosts: tuple[str, ...] = ()
    error: str | None = None


@dataclass(frozen=True, slots=True)
class ListenerFacts:
    """Whether a member's listener can be reached from here. `listener` is `peer` or `gossip`.

    `distrust` says what is wrong between the member's certificate and this node's, as a clause about the member.
    """

    member: str
    is_this_node: bool
    listener: str
    address: str
    error: str | None = None
    distrust: str | None = None


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """The node at `--node`, and its members by state."""

    url: str
    state: str | None = None
    version: str | None = None
    membership: str | None = None
    alive: int = 0
    failed: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class CertificateFacts:
    """This node's certificate.

    Attributes:
        file: of `--tls-cert`.
        wanted_name: the name that other nodes expect in it.
        names: the names that it contains.
        is_trusted: whether it is signed by the CA of `--tls-ca`.
        matches_key: whether `--tls-key` is its key.
        valid_from, valid_until: when it is valid.
    """

    file: Path
    wanted_name: str
    names: tuple[str, ...] = ()
    is_trusted: bool = False
    matches_key: bool = False
    valid_from: dt.datetime | None = None
    valid_until: dt.datetime | None = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class ClockFacts:
    """This machine's clock. `synchronised` is None if the kernel does not report it."""

    now: dt.datetime
    synchronised: bool | None


@dataclass(frozen=True, slots=True)
class DiskFacts:
    """The disk of the cache folder: its free bytes, the cache's current and maximum size, and what it leaves free."""

    folder: Path
    free_bytes: int = 0
    used_bytes: int = 0
    quota_bytes: int = 0
    min_free_bytes: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Facts(MirroringFacts):
    """All facts. `certificate` is None for a node without TLS, `endpoint` if no registry is mirrored."""

    endpoint: EndpointFacts | None
    node: NodeFacts
    listeners: tuple[ListenerFacts, ...]
    certificate: CertificateFacts | None
    clock: ClockFacts
    disk: DiskFacts
    overlaybd: OverlaybdFacts | None = None

"""Every option of a node: name, type with unit, default, and its text in `--help` and docs/configuration.md.

Each class below is one group of options, as the help and the page show them. Options are read once, at start.
"""

import shutil
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from app.settings import distributions
from app.settings.values import (
    Address,
    Bytes,
    BytesPerSecond,
    Directory,
    ExistingFile,
    FilePath,
    FreeSpace,
    HostMaybePort,
    HostName,
    HostPattern,
    HostPort,
    HubUrl,
    Mirrored,
    Network,
    NodeLabel,
    NodeName,
    Pattern,
    RegistryName,
    RegistryUrl,
    RepositoryPattern,
    Seconds,
    TaintKey,
    Word,
    ZoneName,
    format_size,
)

NAME_SECONDS: Final = 5.0
"""How long upstream's response about a URL or a model is reused by default."""

VERDICT_SECONDS: Final = 30.0
"""How long upstream's verdict on a client is fresh by default."""

SERF_PORT: Final = 7946  # default port of `serf agent -bind`


def _option(default: str | bool | int | None, sentence: str, *, shown: str | None = None, **limits: Any) -> Any:
    """Declare an option whose default is written and parsed like a value from the user."""
    if isinstance(default, bool):
        shown = "on" if default else "off"
    elif shown is None:
        shown = "none" if default is None else str(default)
    return Field(default, description=sentence, json_schema_extra={"shown": shown}, **limits)


def _detected(detect: Callable[..., object], sentence: str, *, shown: str) -> Any:
    """Declare an option whose default `detect` computes on the node when the settings are loaded."""
    return Field(default_factory=detect, description=sentence, json_schema_extra={"shown": shown})


def _in_lower_case(value: object) -> object:
    """Convert a value to lower case, and accept Go's `warn` for `warning`."""
    text = value.strip().lower() if isinstance(value, str) else value
    return "warning" if text == "warn" else text


_AnyCase: Final = BeforeValidator(_in_lower_case)


def _split_at_spaces(value: object) -> object:
    """Split a text, or each text of a list, into values at spaces."""
    texts = [value] if isinstance(value, str) else value
    if not isinstance(texts, list | tuple):
        return value
    return [part for text in texts for part in (text.split() if isinstance(text, str) else [text])]


_SEVERAL: Final = BeforeValidator(_split_at_spaces)


def _list(sentence: str) -> Any:
    """Declare an option that may be repeated, and is empty by default."""
    return Field((), description=sentence, json_schema_extra={"shown": "none"})


def _advertise_host(given: dict[str, Any]) -> str:
    """Return the default of `--advertise-host`, which is the host of `--peer-addr`.

    If that host is a wildcard, return the source address of the default route, preferring IPv4.
    """
    listener = given.get("peer_addr")
    if isinstance(listener, Address) and not listener.is_wildcard:
        return listener.host
    # Connecting a datagram socket sends nothing, but the kernel chooses a route. Both addresses are reserved for
    # documentation (RFC 5737, RFC 3849).
    for family, elsewhere in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((elsewhere, 9))
            return str(probe.getsockname()[0])
    return "127.0.0.1"


class Options(BaseModel):
    """Base of all groups of options."""

    # Only `Settings` is validated, so no command should spend time on building validators for the groups.
    model_config = ConfigDict(
        frozen=True, extra="forbid", validate_default=True, arbitrary_types_allowed=True, defer_build=True
    )


class ListenerOptions(Options):
    """Listeners."""

    http_addr: HostPort = _option(
        "127.0.0.1:5000", "Listener for clients on this node: /v2, /blobs, /docs, metrics, probes and the web page."
    )
    metrics_addr: HostPort | None = _option(
        None,
        "Additional listener with only /metrics/prometheus, /healthz and /readyz, for remote scrapers and probes.",
    )
    hub_addr: HostPort | None = _option(
        None,
        "The pod listener, because pods cannot reach their node's loopback address. It serves only the model hubs of "
        "--hub, and the files and images of --pod-hosts. Every host in the networks of --hub-allow can use it, without TLS.",
    )
    hub_allow: Annotated[tuple[Network, ...], _SEVERAL] = _option(
        "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 100.64.0.0/10 fc00::/7 127.0.0.0/8 ::1",
        "Networks whose clients may use --hub-addr; replaces the default.",
        shown="private and loopback",
    )
    pod_hosts: Annotated[tuple[HostPattern, ...], _SEVERAL] = _list(
        "Hosts whose files (/blobs) and public images (/v2) are served on --hub-addr, as patterns with or without :port. "
        "Also list their token servers, and the hosts that they redirect to. Not with --consent cluster."
    )
    peer_addr: HostPort = _option("0.0.0.0:5001", "The peer listener, with mutual TLS.")
    gossip_addr: HostPort = _option(
        "0.0.0.0:5002", "The gossip listener, on which peers exchange Bloom filters (gRPC), with mutual TLS."
    )
    advertise_host: HostName = _detected(
        _advertise_host,
        "Address at which peers reach this node.",
        shown="that of --peer-addr, else of the default route",
    )


class ClusterOptions(Options):
    """Cluster."""

    node_name: NodeName = _detected(
        socket.gethostname, "Unique name of this node. Its certificate is for NAME.peerd.", shown="host name"
    )
    zone: ZoneName | None = _option(None, "Zone of this node. Peers in the same zone are asked first.")
    membership: Annotated[Literal["serf", "static", "dns"], _AnyCase] = _detected(
        lambda: "serf" if shutil.which("serf") else "static",
        "How nodes discover each other: Serf gossip, or the hosts in --join, re-resolved periodically (static and dns are the same).",
        shown="serf if found, else static",
    )
    join: Annotated[tuple[HostMaybePort, ...], _SEVERAL] = _list(
        "Nodes to join. With serf, host:port of --serf-bind (default port 7946), a few are enough; "
        "otherwise host:port of --gossip-addr (5002) or a DNS name."
    )
    serf_bind: HostPort = _option(
        "0.0.0.0:7946",
        "Address of the Serf agent that peerd starts, TCP and UDP. Docker Swarm and MetalLB also use port 7946.",
    )
    serf_rpc_addr: HostPort | None = _option(
        None, "RPC address of an existing Serf agent to use instead.", shown="peerd starts one"
    )
    serf_rpc_auth_file: ExistingFile | None = _option(
        None, "File with the RPC token of that agent (`rpc_auth` in its configuration)."
    )
    serf_previous_port: int | None = _option(
        None,
        "Port of --serf-bind before it was changed. Nodes in --join are looked for at both ports.",
        ge=1,
        le=65535,
    )
    serf_key_file: ExistingFile | None = _option(None, "File with the key that encrypts Serf's gossip (`serf keygen`).")
    filter_fp_rate: Annotated[float, Field(ge=0.0001, le=0.5), AfterValidator(lambda rate: min(rate, 0.1))] = _option(
        "0.01",
        "False-positive rate of Bloom filters; values above 0.1 mean 0.1. Filters need 1.44 x log2(1/rate) bits per key "
        "(10 bits at 0.01) on every node; a false positive costs one refused request.",
    )


class TrustOptions(Options):
    """TLS between nodes."""

    tls_ca: ExistingFile | None = _option(
        None, "Certificate of the cluster's CA (PEM). Changes are loaded without a restart."
    )
    tls_cert: ExistingFile | None = _option(
        None, "This node's certificate (PEM). Changes are loaded without a restart."
    )
    tls_key: ExistingFile | None = _option(
        None, "Private key of --tls-cert (PEM). Changes are loaded without a restart."
    )
    insecure_peers: bool = _option(
        False,
        "Connect nodes without TLS; requires every listener to be on loopback. Without this and without --tls-ca, "
        "--tls-cert and --tls-key, peerd runs without peers.",
    )


class CacheOptions(Options):
    """Cache."""

    cache_dir: Directory = _option("/var/lib/peerd", "Directory of the chunk cache, on a local disk.")
    cache_size: Bytes = _option(
        "10GiB",
        "Maximum size of the cache; less if the disk is smaller or full. It should hold twice the images that start "
        "together, and all kept content. Each blob or file counts with 16 KiB more than its size.",
        gt=0,
    )
    cache_min_free: FreeSpace = _option(
        "16%",
        "Share of the file system that the cache leaves free; 0 for none. The cache shrinks when other programs fill "
        "the disk. Keep it 1% above the kubelet's threshold for evicting pods (15%).",
    )
    chunk_size: Bytes = _option(
        "1MiB",
        "Size of the chunks that nodes cache and exchange; the same on all nodes. Smaller chunks spread sooner but "
        "need more requests.",
        ge=4096,
        le=64 * 2**20,
    )
    prefetch: bool = _option(True, "Fetch the rest of a file while it is being read.")


class KeepOptions(Options):
    """Kept content."""

    keep_file: FilePath | None = _option(
        None,
        "YAML file whose key `keep` lists the images, models and URLs that nodes keep. Changes are loaded without a restart.",
        shown="the file of --config",
    )
    keep_interval: Seconds = _option(
        "1m", "How often a node checks whether a tag, branch or URL that it keeps has changed or was deleted.", ge=1
    )
    keep_grace: Seconds = _option(
        "1m", "How long a node that keeps a copy may be down before another node makes a new copy.", ge=0
    )
    node_label: Annotated[tuple[NodeLabel, ...], _SEVERAL] = _list(
        "Labels of this node for the selectors of the keep list, in addition to those of its Kubernetes Node."
    )


class UpstreamOptions(Options):
    """Upstreams."""

    registry: Annotated[tuple[RegistryUrl, ...], _SEVERAL] = _list(
        "URL of a registry, also with a path. Default: https://NAME, or http://NAME if --hosts says "
        "so; docker.io is at https://registry-1.docker.io."
    )
    default_registry: RegistryName | None = _option(
        None, "Registry for /v2 requests that name none.", shown="docker.io"
    )
    hub: Annotated[tuple[HubUrl, ...], _SEVERAL] = _option(
        "hf=https://huggingface.co",
        "Model hubs, each served at /NAME; replaces the default. Clients set HF_ENDPOINT=http://127.0.0.1:5000/NAME.",
    )
    tag_ttl: Seconds | None = _option(
        None,
        "How long peerd reuses what a tag, URL or branch has resolved to. Clients can get an outdated version for this time.",
        shown="each pull asks; 5s for URLs and branches",
        ge=0,
    )
    registry_auth: ExistingFile | None = _option(
        None,
        "File with credentials for upstreams: a Docker config.json or an image pull secret, read as kubelet reads it, "
        "or containerd's config.toml. Credential helpers that it names are run. Changes apply from the next login. "
        "Every client of the node can pull any image that these credentials can access.",
    )
    credential_provider_config: FilePath | None = _option(
        None,
        "The kubelet's --image-credential-provider-config, a file or a directory. peerd runs these providers to keep and "
        "preheat private images. Every local client can then pull any image that their passwords can access.",
    )
    credential_provider_bin_dir: Directory | None = _option(
        None, "The kubelet's --image-credential-provider-bin-dir, which contains the providers' plugins."
    )
    pull_through: bool = _option(
        True,
        "Act as a pull-through cache. If off, a cache miss is a 404, and containerd pulls from the registry itself.",
    )
    upstream_allow: Annotated[tuple[HostPattern, ...], _SEVERAL] = _list(
        "Hosts with private addresses that every client may request, as patterns with or without :port, or as networks. "
        "Hosts in --registry and --hosts are always allowed."
    )
    upstream_deny_unlisted: bool = _option(
        False, "Refuse public hosts, too, unless --registry, --hosts, --hub or --upstream-allow names them."
    )
    upstream_ca: ExistingFile | None = _option(
        None,
        "File with CA certificates (PEM or DER) to trust for upstreams, in addition to the system's. HTTPS_PROXY, "
        "HTTP_PROXY and NO_PROXY apply to upstreams, not to other nodes.",
        shown="the system's only",
    )
    air_gapped: bool = _option(
        False,
        "If peerd cannot reach a registry, resolve tags to the last digest that it saw, or to an image that any node has "
        "imported. If off, containerd first tries the registry itself, which takes 30 s if its packets are dropped.",
    )
    consent: Annotated[Literal["auto", "cluster", "upstream"], _AnyCase] = _option(
        "auto",
        "The access check for private content. auto: upstream must authorize the client's credential or "
        "--registry-auth. cluster: any client that knows the digest is authorized. upstream: like auto, but without "
        "--registry-auth, and each node checks public content too.",
    )
    consent_ttl: Seconds | None = _option(
        None,
        "How long a successful access check is reused, even for a new pull by digest. A revoked credential keeps working "
        "for this time.",
        shown="each pull asks; 30s outside pulls, 5s for models",
        ge=0,
    )
    mirror_timeout: Seconds = _option(
        "5s",
        "How long a /v2 request may wait for its first byte without progress. After that it fails, and "
        "containerd falls back to the registry. While this node or others are overloaded, it grows to at most 26 s, "
        "and for a layer to two minutes.",
        gt=0,
    )


class ContainerdOptions(Options):
    """containerd."""

    containerd_socket: FilePath = _detected(
        distributions.find_socket,
        "Socket of the containerd whose images are shared. If it does not exist, peerd keeps looking for it.",
        shown=f"found: that of the Kubernetes distribution, else {distributions.USUAL_SOCKET}",
    )
    containerd_namespace: Word = _option("k8s.io", "containerd namespace whose images are shared.")
    containerd_content_dir: Directory | None = _option(
        None,
        "containerd's content directory, from which blobs are sent directly. If it is unreadable, they are read through"
        " containerd, which is slower.",
        shown="found: the one that --containerd-config leads to",
    )
    share_filter: Pattern | None = _option(None, "Images to share.", shown="all")
    prepare: Annotated[tuple[RepositoryPattern, ...], _SEVERAL] = _list(
        "Repositories whose next version is unpacked in advance, when another node pulls it and a container on this"
        " node uses the repository."
    )
    hosts: Annotated[tuple[Mirrored, ...], _SEVERAL] = _list(
        "Registries to mirror. peerd adds itself to their hosts.toml files at start, and again if"
        " another program rewrites them. Registries removed from the list get their original file back."
    )
    manual_hosts: Annotated[tuple[Mirrored, ...], _SEVERAL] = _list(
        "Registries for which you configure peerd as a mirror yourself. peerd reaches them and passes on their logins "
        "as for --hosts. This list changes no hosts.toml, and excludes no other registry."
    )
    hosts_dir: Directory | None = _option(
        None,
        "Directory of containerd's hosts.toml files. Omit it unless --containerd-config cannot be read. Settings in later directories of "
        "config_path are copied into them.",
        shown="first directory of config_path in --containerd-config, else /etc/containerd/certs.d",
    )
    containerd_config: FilePath = _detected(
        distributions.find_config,
        "containerd's configuration file; read, never written.",
        shown=f"found: that of the Kubernetes distribution, else {distributions.USUAL_CONFIG}",
    )
    startup_taint: TaintKey | None = _option(
        None, "Key of a taint that peerd removes from its node as soon as containerd can pull through peerd."
    )


class TransferOptions(Options):
    """Bandwidth and shutdown."""

    download_limit: BytesPerSecond | None = _option(
        None,
        "Maximum bytes per second that this node receives from other nodes and upstreams in total. Reads that a client "
        "waits for go before prefetching.",
        gt=0,
    )
    cluster_upstream_limit: BytesPerSecond | None = _option(
        None, "Maximum bytes per second that all nodes together receive from upstreams; the same on all nodes.", gt=0
    )
    upload_limit: BytesPerSecond | None = _option(None, "Maximum bytes per second sent to other nodes in total.", gt=0)
    max_uploads: int = _option(
        16,
        "Maximum number of transfers to other nodes. Half of them, but at least 8, are for any chunk, or fewer on slow "
        "links; the rest is for urgent ones. Further requests are refused with the names of other sources.",
        ge=1,
        le=4096,
    )
    drain_timeout: Seconds = _option("30s", "How long to wait for in-flight responses after SIGTERM.", ge=0)
    take_over: bool = _option(
        False,
        "Take over from a peerd that runs with the same --cache-dir. It hands its listeners over, so no connection is refused; a version that "
        "cannot do so is waited for. When off, a directory or an address in use is an error.",
    )


class LogOptions(Options):
    """Logging."""

    log_level: Annotated[Literal["debug", "info", "warning", "error"], _AnyCase] = _option("info", "Minimum log level.")
    log_format: Annotated[Literal["json", "text"], _AnyCase] = _detected(
        lambda: "text" if sys.stderr.isatty() else "json",
        "One JSON object per line, or plain text.",
        shown="json when not on a terminal",
    )


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files for mutual TLS: the cluster CA's certificate, this node's certificate, and this node's key."""

    ca: Path
    cert: Path
    key: Path


class Settings(
    LogOptions,
    TransferOptions,
    ContainerdOptions,
    UpstreamOptions,
    KeepOptions,
    CacheOptions,
    TrustOptions,
    ClusterOptions,
    ListenerOptions,
):
    """All options of one node, checked against each other. Created by `load_settings`."""

    @property
    def tls(self) -> TlsFiles | None:
        """The files for mutual TLS, if given."""
        if self.tls_ca and self.tls_cert and self.tls_key:
            return TlsFiles(self.tls_ca, self.tls_cert, self.tls_key)
        return None

    @property
    def name_seconds(self) -> float:
        """How long the version of a URL or the commit of a branch is reused."""
        return NAME_SECONDS if self.tag_ttl is None else self.tag_ttl

    @property
    def verdict_seconds(self) -> float:
        """How long a verdict is fresh for requests that begin no pull."""
        return VERDICT_SECONDS if self.consent_ttl is None else self.consent_ttl

    @property
    def model_seconds(self) -> float:
        """How long the permission to read a model is reused."""
        return NAME_SECONDS if self.consent_ttl is None else self.consent_ttl

    @property
    def alone(self) -> bool:
        """Whether the node runs without peers: no peer listener, no gossip listener, no Serf."""
        return not self.insecure_peers and self.tls is None

    @property
    def join_addresses(self) -> tuple[Address, ...]:
        """The addresses of `--join`.

        An address without a port gets Serf's default port, or the gossip port without Serf.
        """
        default = SERF_PORT if self.membership == "serf" else self.gossip_addr.port
        return tuple(target.at(default) for target in self.join)

    @model_validator(mode="after")
    def _check_conflicts(self) -> Self:
        if faults := list(_conflicts(self)):
            raise ValueError("\n".join(faults))
        return self


def _conflicts(settings: Settings) -> Iterator[str]:
    """Yield a message for each conflict between options that are each valid alone."""
    yield from _tls_conflicts(settings)
    if settings.serf_rpc_auth_file and settings.serf_rpc_addr is None:
        yield (
            "--serf-rpc-auth-file is only for an existing Serf agent: also give the agent's address as --serf-rpc-addr, "
            "or leave the file out"
        )
    if (settings.credential_provider_config is None) != (settings.credential_provider_bin_dir is None):
        yield "--credential-provider-config and --credential-provider-bin-dir must be given together"
    if settings.membership == "dns" and not settings.join and not settings.alone:
        yield "--membership dns needs a DNS name: --join NAME"
    if settings.cache_size < settings.chunk_size:
        yield (
            f"--cache-size {format_size(settings.cache_size)} is smaller than one chunk of --chunk-size "
            f"{format_size(settings.chunk_size)}: give a larger cache or smaller chunks"
        )
    if duplicates := _duplicates(location.name for location in settings.hub):
        yield f"--hub names {', '.join(duplicates)} more than once"
    if duplicates := _duplicates(location.name for location in settings.registry):
        yield f"--registry names {duplicates[0]} twice: give it one URL"
    yield from _pod_conflicts(settings)
    yield from _same_address(settings)


def _pod_conflicts(settings: Settings) -> Iterator[str]:
    if settings.pod_hosts and settings.hub_addr is None:
        yield "--pod-hosts needs the pod listener: also give --hub-addr (Helm: peerd.addresses.hub)"
    if settings.pod_hosts and settings.consent == "cluster":
        yield (
            "--pod-hosts cannot be combined with --consent cluster, which gives all cached content to every client that "
            "knows its digest: use --consent auto or upstream, or leave out --pod-hosts (Helm: peerd.podHosts)"
        )


def _tls_conflicts(settings: Settings) -> Iterator[str]:
    """Yield the conflicts between the certificate's options, `--insecure-peers` and `--join`."""
    tls = {"--tls-ca": settings.tls_ca, "--tls-cert": settings.tls_cert, "--tls-key": settings.tls_key}
    missing = [name for name, path in tls.items() if path is None]
    has_tls_option = len(missing) < len(tls)
    if has_tls_option and missing:
        yield f"--tls-ca, --tls-cert and --tls-key must be given together: {' and '.join(missing)} missing"
    if settings.insecure_peers and has_tls_option:
        yield "--insecure-peers cannot be combined with --tls-*: leave out --insecure-peers"
    elif settings.insecure_peers:
        yield from _exposed(settings)
    elif settings.join and not has_tls_option:
        yield (
            f"--join {settings.join[0]} needs peers, but without --tls-ca, --tls-cert and --tls-key the node runs alone: give "
            "these (`peerd certs` creates them), or --insecure-peers if all nodes are on loopback, which lets any local process join"
        )


def _duplicates(names: Iterable[str]) -> list[str]:
    return sorted(name for name, count in Counter(names).items() if count > 1)


def _listeners(settings: Settings) -> dict[str, Address]:
    """Return the addresses of this node's listeners, by option."""
    own = {"--http-addr": settings.http_addr, "--metrics-addr": settings.metrics_addr, "--hub-addr": settings.hub_addr}
    listeners = {option: address for option, address in own.items() if address}
    if not settings.alone:
        listeners |= {"--peer-addr": settings.peer_addr, "--gossip-addr": settings.gossip_addr}
        own_agent = settings.membership == "serf" and settings.serf_rpc_addr is None
        if own_agent or "serf_bind" in settings.model_fields_set:
            listeners["--serf-bind"] = settings.serf_bind
    return listeners


def _exposed(settings: Settings) -> Iterator[str]:
    for option, address in _listeners(settings).items():
        if not address.is_loopback:
            yield (
                f"--insecure-peers requires every listener on loopback, but {option} is {address}: set it to 127.0.0.1:{address.port}, "
                "or use --tls-ca, --tls-cert and --tls-key instead (`peerd certs` creates the files)"
            )


def _same_address(settings: Settings) -> Iterator[str]:
    seen: dict[Address, str] = {}
    for option, address in _listeners(settings).items():
        if address.port and (other := seen.setdefault(address, option)) != option:
            yield f"{other} and {option} are both {address}: change the port of one of them"


GROUPS: Final[tuple[type[Options], ...]] = tuple(
    base for base in reversed(Settings.__mro__) if issubclass(base, Options) and base not in {Options, Settings}
)
"""The groups, in the order of the help and the docs; a group's docstring is its heading."""

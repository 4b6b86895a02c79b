"""Explains why a download bypassed this node, that is, went directly to upstream, and says what to do about it.

Other nodes and all their clients can read these texts. The texts therefore name hosts and configuration files, but
neither name a repository nor quote an error from upstream, because these may be private. This module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from app.concurrency.cpu_time import limit_cores
from app.containerd.mirrors.lookup import DEFAULT
from app.doctor.cpu import ENOUGH_CORES, cause_and_advice
from app.doctor.finding import Addition, Severity
from app.doctor.mirroring import MirrorFileFacts, MirroringFacts, check_config, check_mirror_file
from app.errors import (
    NODE_CREDENTIAL_ADVICE,
    PeerdError,
    Starved,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamForbidden,
    UpstreamUnavailable,
    UpstreamUnresolved,
    UpstreamUntrusted,
)
from app.settings import MirroredRegistry
from app.settings.values import split_host_port
from app.upstream.policy.addresses import is_private, is_public

PASSING_SECONDS = 15 * 60.0
LASTING_SECONDS = 24 * 3600.0

# If following some advice lets clients reach more hosts, the advice must say so.
_ADD_TO_HOSTS = "add it to --hosts, which lets all clients reach it through peerd"
_TO_ALLOWED = "to --upstream-allow, which lets all clients reach it through peerd"
_TRUST_CA = "put its CA into --upstream-ca, which trusts that CA for all upstreams"

_UNSUPPORTED_URL = (
    "the registry refers to a URL that contains a login, or is not HTTP or HTTPS",
    "see peerd's log, and correct that URL in the registry's settings",
)
_NOT_BY_OPTIONS = {
    "redirect": (
        "the registry's token server has an http:// URL, and peerd sends no password without TLS",
        "configure the registry to name its token server with https://; behind a load balancer, set its external URL",
    ),
    "scheme": _UNSUPPORTED_URL,
    "userinfo": _UNSUPPORTED_URL,
}
"""The cause and the advice for URLs that peerd refuses whatever its options are, by `UpstreamForbidden.reason`."""


@dataclass(frozen=True, slots=True)
class BypassCause:
    """Why a download bypassed this node, and what to do about it.

    Attributes:
        why: the explanation, which follows "downloads bypassed peerd: " in the finding.
        advice, lines, addition, verdict: copied to the fields of the same names in the `Finding`.
        seconds: how long the finding is shown after the last bypass. It ends earlier if the node sees that the cause is
            gone.
        unresolved: the host name that DNS could not resolve, if that was the cause. The finding ends when the name
            resolves.
    """

    why: str
    advice: str
    verdict: Severity = Severity.WARNING
    seconds: float = PASSING_SECONDS
    addition: Addition | None = None
    lines: tuple[str, ...] = ()
    unresolved: str | None = None


UNKNOWN = BypassCause(
    "containerd did not ask peerd, or did not wait for its response",
    "run `peerd doctor` on this node, and check for other programs that pull without containerd's hosts.toml",
)

NO_SOURCE = BypassCause(
    "no source sent the image in time, or none has it",
    "see peerd's log, and for a slow registry raise --mirror-timeout",
)

REFUSED = BypassCause(
    "the registry denies peerd access, or containerd sent peerd no credential",
    f"give pods imagePullSecrets, or {NODE_CREDENTIAL_ADVICE}",
)


def of_name(registry: str, hosts: Sequence[MirroredRegistry]) -> BypassCause | None:
    """Return the cause of a bypass if `registry` is not among the mirrored registries in `hosts` (`--hosts`).

    `registry` must be spelled as in the image's name, because a name with capitals is not mirrored. Return None if
    `hosts` is empty, if it lists the registry, or if it has `_default` (the entry for all registries).
    """
    names = {one.name for one in hosts}
    if not names or DEFAULT in names or registry in names:
        return None
    addition = None if registry.lower() in names else Addition("hosts", registry.lower())
    if registry == registry.lower():
        return BypassCause("it is not mirrored", _ADD_TO_HOSTS, seconds=LASTING_SECONDS, addition=addition)
    return BypassCause(
        "containerd finds no hosts.toml for a registry name with capitals",
        "write the registry in lower case in image names" + (f", and {_ADD_TO_HOSTS}" if addition else ""),
        seconds=LASTING_SECONDS,
        addition=addition,
    )


def of_error(registry: str, error: PeerdError, hosts: Sequence[MirroredRegistry]) -> BypassCause:
    """Return the cause of a bypass that followed an error response from this node to containerd."""
    if isinstance(error, Starved):
        cause, advice = cause_and_advice(is_throttled=limit_cores() < ENOUGH_CORES)
        lost = (
            "these pulls save no traffic, and if containerd discards layers, this node cannot serve them in an outage"
        )
        return BypassCause(f"peerd left layers to the registry for lack of CPU time, because {cause}; {lost}", advice)
    if isinstance(error, UpstreamForbidden):
        return _forbidden(registry, error, hosts)
    if isinstance(error, UpstreamUntrusted):
        why = "this node does not trust the certificate of the registry, or of a host that it refers to"
        return BypassCause(why, _TRUST_CA, Severity.FAILED, LASTING_SECONDS)
    if isinstance(error, UpstreamBlocked):
        why = "a firewall or a CDN of the registry answers 403 to this node"
        return BypassCause(why, "have this node's address unblocked, or reach the registry through a proxy")
    if isinstance(error, UpstreamDenied) and (target := error.redirected_to):
        why = f"the registry redirects to {target}, which wants a login, and peerd sends a password to no other host"
        return BypassCause(why, f"name these images by {target} in your pods, and list that registry in --hosts")
    if isinstance(error, UpstreamDenied):
        return REFUSED
    if isinstance(error, UpstreamUnresolved):
        why = "DNS gives this node no address for the registry, or for a host that it refers to"
        return BypassCause(why, "check the name servers that peerd uses on this node", unresolved=error.host)
    if isinstance(error, UpstreamUnavailable):
        why = "this node cannot reach the registry, or gets errors from it"
        return BypassCause(why, "see peerd's log, and check the node's firewall and proxy")
    return NO_SOURCE


def _forbidden(registry: str, error: UpstreamForbidden, hosts: Sequence[MirroredRegistry]) -> BypassCause:
    if error.reason in _NOT_BY_OPTIONS:
        return BypassCause(*_NOT_BY_OPTIONS[error.reason], Severity.FAILED, LASTING_SECONDS)
    if hosts and all(one.name != registry for one in hosts):
        why = f"{DEFAULT} does not allow a private address or an unlisted host"
        return BypassCause(why, _ADD_TO_HOSTS, Severity.FAILED, LASTING_SECONDS, Addition("hosts", registry))
    why = "peerd is not allowed to contact the registry, or a host that it refers to"
    return BypassCause(why, f"add the host from peerd's log {_TO_ALLOWED}", Severity.FAILED, LASTING_SECONDS)


def of_snapshotter(name: str | None) -> BypassCause | None:
    """Return the cause for layers that the lazy-loading snapshotter `name` has downloaded without peerd.

    Return None if `name` is None, which means that no such snapshotter handled any layer of the pull.
    """
    if name is None:
        return None
    why = f"the snapshotter {name} downloaded layers without going through peerd"
    advice = "set it up to read through peerd (docs/lazy-loading.md), and turn SOCI's parallel mode off"
    return BypassCause(why, advice, seconds=LASTING_SECONDS)


def of_redirect(host: str, error: PeerdError) -> BypassCause:
    """Return why this node redirected overlaybd to `host`, which may be a registry or its blob storage."""
    if isinstance(error, UpstreamForbidden):
        why = "overlaybd reads from it directly, because peerd is not allowed to contact it"
        addition = Addition("upstream_allow", host) if _may_be_a_store(host) else None
        return BypassCause(
            why, f"if it has your layers, add it {_TO_ALLOWED}", Severity.FAILED, LASTING_SECONDS, addition
        )
    if isinstance(error, UpstreamUntrusted):
        why = "overlaybd reads from it directly, because this node does not trust its certificate"
        return BypassCause(why, _TRUST_CA, Severity.FAILED, LASTING_SECONDS)
    why = "overlaybd reads from it directly, because this node cannot reach it, or gets errors from it"
    return BypassCause(why, "see peerd's log, and check the node's DNS, firewall and proxy")


def _may_be_a_store(host: str) -> bool:
    """Return whether `host` could be a registry's blob storage, so that peerd may suggest allowing it.

    `localhost` and special addresses, such as loopback and link-local ones, are ruled out. Any local client can make
    peerd report a host, and could otherwise trick the operator into allowing access to the node itself or to a cloud's
    metadata service.
    """
    name, _ = split_host_port(host)
    try:
        address = ip_address(name)
    except ValueError:
        return name != "localhost"
    return is_private(address) or is_public(address)


def of_configuration(facts: MirroringFacts, file: MirrorFileFacts) -> BypassCause | None:
    """Return what in containerd's configuration or in a registry's `hosts.toml` keeps pulls away from this node.

    Return None if both are correct.
    """
    finding = check_config(facts.config, facts.containerd.version)
    if finding.verdict is Severity.OK:
        finding = check_mirror_file(file, facts.mirror_url)
        if finding.verdict is Severity.OK:
            return None
        is_listed = any(one.registry == file.registry for one in facts.mirrors)
        if not is_listed and file.file.parent.name != DEFAULT and file.error is None:
            why = f"containerd reads {file.file.parent} instead of {DEFAULT}"
            return BypassCause(why, _ADD_TO_HOSTS, Severity.FAILED, LASTING_SECONDS, Addition("hosts", file.registry))
    why = f"{finding.subject}: {finding.seen}"
    return BypassCause(why, finding.advice or "", finding.verdict, LASTING_SECONDS, lines=finding.lines)

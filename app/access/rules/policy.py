"""Translates each value of `--consent` into the rules that an authorizer follows, for local clients and for pods."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from app.content.requester import Requester


class Mode(StrEnum):
    """The values of `--consent`."""

    CLUSTER = "cluster"
    AUTO = "auto"
    UPSTREAM = "upstream"


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessPolicy:
    """The rules that one authorizer follows. The defaults are those of `--consent auto`.

    Attributes:
        guards_digests: whether a request by digest needs an access check. If False, every client may also get stale
            tags during an outage.
        checks_each_signature: whether upstream must accept each signature of a URL. Otherwise all signatures count as
            the same identity.
        shares_results: whether the authorizer may rely on what other requests, on this node or on others, have shown a
            scope to contain. Otherwise it asks upstream about each blob and manifest.
        uses_records: whether the stored facts apply during an outage. Otherwise only the recent checks in this
            node's check cache apply.
        trusts_immutable: whether a public file with `Cache-Control: immutable` is served for its whole cache lifetime
            without another access check.
        uses_node_credential: whether clients may use `--registry-auth` and the kubelet's credential providers.
        accepts_any_host: whether a host that neither `--hosts` nor `--registry` lists may authorize a request by
            digest. Such a host could claim any digest, so its clients do not get private content that came from other
            hosts.
        asks_anonymously_first: whether an anonymous request is tried before a credential, if both may be used. In a
            scope where upstream has denied the last anonymous request, credentials are tried first regardless.
        records_denials: whether denials are recorded. This is off when a keeper tests what a pod would get.
        shares_imports: whether images that were imported into containerd are shared even if they are not kept.
        checks_each_pull: whether a pull by digest asks the registry however fresh the verdict is. `--consent-ttl` turns
            this off.
        requester: whether the clients are local clients or pods; see `for_pods`.
    """

    guards_digests: bool = True
    checks_each_signature: bool = True
    shares_results: bool = True
    uses_records: bool = True
    trusts_immutable: bool = True
    uses_node_credential: bool = True
    accepts_any_host: bool = True
    asks_anonymously_first: bool = True
    records_denials: bool = True
    shares_imports: bool = False
    checks_each_pull: bool = True
    requester: Requester

    def for_pods(self) -> AccessPolicy:
        """Return a copy of this policy for the pod listener, where a pod gets only what upstream would serve to it.

        Upstream may serve more to the node than to a pod, even anonymously: the node may send a client certificate, and
        may reach hosts that pods may not use. So a pod is authorized only by upstream's responses to pods.

        Raises:
            ValueError: this policy skips access checks, as `--consent cluster` does.
        """
        if not (self.guards_digests and self.checks_each_signature):
            raise ValueError("this policy gives cached content to clients that upstream would refuse")
        return replace(self, shares_results=False, uses_node_credential=False, requester=Requester.POD)


POLICIES: Final = {
    Mode.AUTO: AccessPolicy(requester=Requester.NODE),
    Mode.CLUSTER: AccessPolicy(requester=Requester.NODE, guards_digests=False, checks_each_signature=False),
    Mode.UPSTREAM: AccessPolicy(
        requester=Requester.NODE,
        shares_results=False,
        uses_records=False,
        trusts_immutable=False,
        uses_node_credential=False,
        accepts_any_host=False,
        asks_anonymously_first=False,
    ),
}

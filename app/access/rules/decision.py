"""The rule: a client gets content through a scope if it is allowed there, and the scope contains that content.

`grant` applies the rule to the facts about one scope. `decide` adds the exceptions that hold while upstream gives no
usable response. `current_proof` adds the conditions that hold while upstream responds.
"""

import math
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from app.access.rules.facts import (
    ABOUT_OWN_COPY,
    ALLOWING,
    DENYING,
    IMPORTER,
    KEPT_AS_PUBLIC,
    PUBLIC,
    SOME_CREDENTIAL,
    THIS_NODE,
    UNDATED,
    Contains,
    Facts,
    Outcome,
    Verdict,
)
from app.content.file_headers import Fields, credential_of
from app.content.names import Name
from app.content.pull_token import unwrapped
from app.content.signature_expiry import expires_at
from app.errors import (
    ContentUnknown,
    PeerdError,
    SourceLied,
    UpstreamBlocked,
    UpstreamDenied,
    UpstreamRejected,
    UpstreamUnavailable,
    UpstreamUntrusted,
)


@dataclass(frozen=True, slots=True)
class Identity:
    """The credentials that a request presents to upstream. `ANONYMOUS` has none.

    Attributes:
        secret: the client's `Authorization` header, or a text that identifies the node credential.
        signature: the query string of a signed URL.
        is_node: whether `secret` identifies the node credential.
        is_for_other_hosts: whether the node has no credential for this registry itself, but only for other hosts to
            which the registry may redirect.
        headers: the client's other headers in a request for a file. Any of them may be a credential.
    """

    secret: str | None = field(default=None, repr=False)
    signature: str | None = field(default=None, repr=False)
    is_node: bool = False
    is_for_other_hosts: bool = False
    headers: Fields = field(default=(), repr=False)

    @property
    def credential(self) -> str | None:
        """A text that identifies `secret` and `headers` together; None if there are neither.

        A password gives the same text whether it is sent directly or wrapped in a bearer token that peerd has issued
        (`PullToken`).
        """
        return credential_of(unwrapped(self.secret), self.headers)

    @property
    def expires_at(self) -> float:
        """When `signature` expires, in seconds since the epoch; infinite if that is unknown.

        After that time, only a new response from upstream authorizes this identity. Upstream is still asked, because
        this node's clock may be wrong.
        """
        return math.inf if self.signature is None else expires_at(self.signature)

    @property
    def plain(self) -> Identity:
        """This identity without `headers`."""
        return replace(self, headers=())

    @property
    def is_own_node_credential(self) -> bool:
        """Whether this is the node's own credential for this registry.

        Grants for this credential are also recorded for the node itself (`THIS_NODE`), so that the node still has
        access after its password changes.
        """
        return self.is_node and not self.is_for_other_hosts

    @property
    def authorization(self) -> str | None:
        """The client's `Authorization` header; None if there is none, or if this is the node's identity."""
        return None if self.is_node else self.secret


ANONYMOUS: Final = Identity()


@dataclass(frozen=True, slots=True)
class Principals:
    """The names under which the facts know one identity, for one request.

    Attributes:
        presented: the principal of the identity's credential and signature, in the request's scope.
        user: for a password, a short hash of the user name.
        is_node: whether the identity is the node credential, so that the facts about `THIS_NODE` apply too.
        former: the principal of the node's previous password. For a while after a change, keepers know only that one.
        parent: the principal in the parent repository, if the request is for a URL that belongs to one.
        login: for a registry's password, the scope of the verdicts on the login itself, and the principal there.
    """

    presented: str
    user: str = ""
    is_node: bool = False
    former: tuple[str, ...] = ()
    parent: str | None = None
    login: tuple[Name, str] | None = None

    @property
    def current(self) -> tuple[str, ...]:
        """The principals for which upstream's responses are recorded."""
        return (self.presented, THIS_NODE) if self.is_node else (self.presented,)


@dataclass(frozen=True, slots=True, kw_only=True)
class Knowledge:
    """Everything that `decide` considers about one version of some content.

    Attributes:
        content: its `content_id`.
        facts: what nodes know about the request's scope.
        of_parent: what they know about the repository to which the requested URL belongs.
        is_image: whether the content is a blob or manifest on `/v2`, and not a file or model.
        is_kept: whether a keeper keeps the content.
        is_public: whether the version is known to be a response to an anonymous request, without a fact.
        is_deleted: whether upstream has deleted this part of a kept image, so that a 404 for it was no denial.
        is_ready: whether this is a kept file that has passed each keeper's last check. The keepers then decide
            whether it is gone, and not the 404 that an anonymous client has got.
        shares_imports: whether every client may read the content if it belongs to an imported image.
        is_unrestricted_by_policy: whether every client may read the content, because of `--consent cluster`.
    """

    content: str
    facts: Facts
    of_parent: Facts = field(default_factory=Facts)
    is_image: bool = True
    is_kept: bool = False
    is_public: bool = False
    is_deleted: bool = False
    is_ready: bool = False
    shares_imports: bool = False
    is_unrestricted_by_policy: bool = False


@dataclass(frozen=True, slots=True)
class Allowed:
    """The decision that a client may read the content without a response from upstream.

    Attributes:
        proof: the fact that the scope contains the content; None if the decision needs no such fact.
        needs_outage: whether the content may be served only if upstream is down, as when it accepts no connection or
            responds with a 5xx. A 429 or a slow response is not enough, because a client can cause both.
    """

    proof: Contains | None = None
    needs_outage: bool = False


class Denied(StrEnum):
    """The decision that a client may not read the content, with the reason.

    Clients see these texts. `UNKNOWN` is used both for content that the client may not read and for content that no
    node has, so that the text does not reveal what is cached.
    """

    UNKNOWN = "peerd has no record that this client may read it"
    CREDENTIAL = "upstream has refused this credential"
    ANONYMOUS = "upstream has refused an anonymous request for it"
    EXPIRED = "the URL's signature has expired"
    STALE = "the file's Cache-Control forbids a stale response, and the file is not on the keep list"
    IMPORT = (
        "a node has imported an image with this name, but peerd shares an import only with --air-gapped "
        "(peerd.upstream.airGapped), or if the image is on the keep list (peerd.keep)"
    )


Decision = Allowed | Denied


def grant(facts: Facts, content: str, client: Principals, *, after: int = -1) -> Contains | None:
    """Return the newest proof that a scope contains the content for a client that is allowed there, or None.

    A principal may read what upstream has shown to it, or to anonymous requests, after the date `after`. A member may
    read all of the scope.
    """
    proofs = []
    for principal in filter(facts.allows, (*client.current, *client.former)):
        shown = (facts.shown(content, one) for one in (principal, PUBLIC))
        proofs += [one for one in shown if one is not None and one.date > after]
        if facts.is_member(principal) and (proof := facts.shown(content, SOME_CREDENTIAL)):
            proofs.append(proof)
    return max(proofs, key=lambda one: one.date, default=None)


def decide(known: Knowledge, client: Principals, *, is_pod: bool = False) -> Decision:
    """Return whether a client may read content without a response from upstream."""
    facts, content = known.facts, known.content
    is_anonymous = client.presented == PUBLIC
    if is_pod and facts.shown(content, client.presented, to_pod=True) is None:
        return Denied.UNKNOWN  # The node may reach hosts that pods may not, and may send a client certificate.
    after = _voided_until(known, client)
    if is_denied(known, client):
        denied = Denied.ANONYMOUS if is_anonymous else Denied.CREDENTIAL
    elif (proof := _kept_as_public(known, client) or grant(facts, content, client, after=after)) or (
        client.parent is not None and (proof := grant(known.of_parent, content, Principals(client.parent), after=after))
    ):
        return Allowed(proof)
    elif known.is_public and is_anonymous and after < UNDATED:
        return Allowed()
    elif known.shares_imports and (proof := facts.shown(content, IMPORTER)) and _may_read_imports(facts, client):
        return Allowed(proof, needs_outage=is_anonymous)
    else:
        denied = Denied.UNKNOWN
    return Allowed(needs_outage=True) if known.is_unrestricted_by_policy and is_anonymous else denied


def current_proof(
    known: Knowledge, client: Principals, *, fresh_since: float, is_checked: bool, is_manifest: bool
) -> Contains | None:
    """Return the fact by which a client with a fresh verdict gets content without another request, or None.

    `is_checked` says that the verdict was given for this very content. Otherwise the content must be public, or the
    client must have been a member after the date `fresh_since`: a former member may still get a public manifest.
    Neither covers a manifest, because a registry may block one of an index, as Harbor does for a vulnerable image.
    """
    decision = decide(known, client)
    if isinstance(decision, Denied) or decision.proof is None or decision.proof.date == UNDATED:
        return None
    is_member = known.facts.date(client.presented, [Outcome.MEMBER]) > fresh_since
    is_covered = is_checked or (not is_manifest and (is_member or known.facts.shown(known.content, PUBLIC)))
    return decision.proof if is_covered else None


def _may_read_imports(facts: Facts, client: Principals) -> bool:
    return not facts.is_private if client.presented == PUBLIC else any(map(facts.is_member, client.current))


def _is_only_imported(known: Knowledge) -> bool:
    """Return whether the content is a shared import that upstream is not known to have, so that a 404 is no news."""
    shown = (one for one in known.facts.about(known.content) if isinstance(one, Contains))
    is_at_upstream = any(one.date > UNDATED and one.shown_to not in ABOUT_OWN_COPY for one in shown)
    return known.shares_imports and not is_at_upstream and known.facts.shown(known.content, IMPORTER) is not None


def _kept_as_public(known: Knowledge, client: Principals) -> Contains | None:
    return known.facts.shown(known.content, KEPT_AS_PUBLIC) if client.presented == PUBLIC else None


def _refusing(known: Knowledge, client: Principals) -> set[Outcome]:
    """Return the outcomes, other than denials, that count against a client."""
    # A keeper would take a 404 for the node credential for a deletion, but an outage may have begun before it could
    # ask.
    is_excused = (
        known.is_deleted
        or (client.is_node and known.is_kept)
        or (client.presented == PUBLIC and known.is_ready)
        or _is_only_imported(known)
    )
    return {Outcome.REFUSED} if is_excused else {Outcome.REFUSED, Outcome.MISSING}


def _voided_until(known: Knowledge, client: Principals) -> int:
    """Return the date of a client's last refusal for a file or model, or -1. Earlier proofs are void.

    Nothing tells a file from a maintenance page with status 200, so a response after a refusal proves only itself.
    """
    if known.is_image:
        return -1
    own = known.facts.date(client.presented, DENYING | _refusing(known, client))
    return max(own, known.of_parent.date(client.parent or "", DENYING))


def is_denied(known: Knowledge, client: Principals) -> bool:
    """Return whether upstream's newest response to a client, about the scope or about the content, was a refusal."""
    if _kept_as_public(known, client):
        return False
    facts, refusing = known.facts, _refusing(known, client)
    parent, of_parent = client.parent or "", known.of_parent
    if of_parent.denies(parent) and of_parent.date(parent, DENYING) >= facts.date(client.presented, ALLOWING):
        return True
    for principal in client.current:
        if facts.denies(principal) or facts.date(principal, refusing) >= max(UNDATED, facts.date(principal, ALLOWING)):
            return True
        shown = facts.shown(known.content, principal)
        refusals = (one for one in facts.about(known.content) if isinstance(one, Verdict) and one.outcome in refusing)
        if any(one.principal == principal and (shown is None or one.date >= shown.date) for one in refusals):
            return True
    return False


def is_refusal(error: PeerdError) -> bool:
    """Return whether an error is upstream's own word on a request, and not a failure to respond."""
    is_about_request = isinstance(error, UpstreamDenied | UpstreamRejected | ContentUnknown)
    return is_about_request and not isinstance(error, UpstreamBlocked)


def is_unanswered(error: PeerdError) -> bool:
    """Return whether an error shows that upstream gives no usable response, so that the facts decide in its place.

    A certificate that only peerd does not trust shows nothing: upstream may be responding to containerd.
    """
    if isinstance(error, UpstreamUntrusted):
        return error.has_expired
    return isinstance(error, UpstreamUnavailable | UpstreamBlocked | SourceLied)


def outcome_of(error: PeerdError) -> Outcome:
    """Return what an error of upstream says about the principal.

    UpstreamDenied has status 404 only if it comes from a hub, where that 404 is known to be a denial.
    """
    if isinstance(error, ContentUnknown):
        return Outcome.MISSING
    return Outcome.DENIED if isinstance(error, UpstreamDenied) and error.status in (401, 403, 404) else Outcome.REFUSED

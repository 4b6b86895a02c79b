"""The only excuses for a broken rule. Each is a sentence of the manual, so that operators know of it too.

A rule first checks its promise, and looks for a limit only if that is broken. So the count of a limit in a run's
summary says how many failures it has excused.
"""

from collections.abc import Mapping
from enum import Enum

SECURITY = "security.md"
ACCESS = "spec/access.md"
KEEPING = "keeping.md"
OUTAGES = "outages.md"
RULES = "spec/kept-content.md"


class Limit(Enum):
    """A page in docs, and its words without links and emphasis."""

    # A client has got what upstream refuses

    PUBLIC_UNTIL_REFUSED = ACCESS, "Every client, unless upstream has denied an anonymous request for it since"
    CONSENT_TTL = SECURITY, "A revoked credential works for up to `--consent-ttl` and one second longer."
    UNSEEN_REFUSAL = SECURITY, "it works on nodes that have not seen it denied"
    REPEATED_IN_OUTAGE = ACCESS, "is served again for five seconds, without a request to upstream"
    DELETED_LAYER = ACCESS, "a client that has just got a manifest can still get a deleted layer of the same repository"
    REFUSAL_BY_404 = ACCESS, "Registries that deny with 404 make a denial look like a deletion."
    FORGOTTEN_REFUSAL = ACCESS, "Denials can be forgotten."
    FORMER_MEMBER = ACCESS, "an account loses its rights and then gets the public image, that looks like a moved tag"

    # An accepted client has got nothing

    REFUSED = ACCESS, "the node that saw the denial serves that credential no private content of the repository or URL"
    REFUSED_ELSEWHERE = ACCESS, "It gets no private content of the repository, whatever other nodes have recorded."
    SPREAD_DENIAL = ACCESS, "a 401 or 403 on one node applies to all nodes in an outage"
    REFUSED_PART = ACCESS, "Any other 404, another 4xx, or a login page | Only the requested blob, file or manifest"
    UNJUDGED_PAGE = ACCESS, "Cannot send the request, as in the pause after a 429 | A denial."
    LATE_DENIAL = ACCESS, "a denial that has just ended can return, until upstream accepts the credential again"
    LOST_RECORD = ACCESS, "Access that is not known to be authorized is denied, even if its record was merely lost."
    EVICTED = ACCESS, "assumes that some node still has the content"
    NEVER_SEEN = RULES, "A private image can be pulled only with a credential that nodes saw accepted for it before."
    NOT_KNOWN_AS_PUBLIC = RULES, "Nodes know that it was public, or the keepers have a credential for its registry."
    DELETED_FILE = RULES, "Returns 404 for a model or URL | Keep their copies. | Are denied."
    ONLY_RATE_LIMITED = OUTAGES, "This rule does not apply while the registry is only rate-limiting."
    FIRST_TIMEOUT = OUTAGES, "If the registry hangs, a request to it must first time out on that node"
    HIDDEN_FROM_NODE = ACCESS, "Pulls by tag then fail with that 404 until the token expires"
    WITNESSES_REPLACED = OUTAGES, "the credential must have pulled it on a node that is still in the cluster"
    OTHER_SOURCE = ACCESS, "an outage finds no copy of that layer until some node has downloaded it from this registry"
    NEWER_NOT_FOR_PODS = RULES, "A tag resolves to the newest version that any keeper has."
    NEXT_CHECK = RULES, "Keepers check upstream every minute"

    # A rate limit has got more requests

    MISSING_LAYER = OUTAGES, "It still asks for a layer that it cannot serve otherwise"

    # A copy is gone

    REMOVED = SECURITY, "The node deletes that copy only if you remove the entry"
    DAMAGED = SECURITY, "The cache's disk is trusted to keep files private, but not to keep them intact."
    REPLACED = KEEPING, "Set `copies` higher than the number of nodes that you replace at once."
    GIVING_WAY = RULES, "Still has all of it | Evicts it within seconds"
    NO_ROOM_FOR_BOTH = RULES, "does not fit otherwise, replaced versions are no longer kept"

    # An entry does not become ready

    NO_CREDENTIAL = (
        KEEPING,
        "To keep a gated model, or a private image that no pod has pulled, peerd needs a node credential",
    )
    NO_LOGIN_FOR_URL = KEEPING, "peerd sends no credential for a kept URL"
    NO_SOURCE = RULES, "One node's containerd or cache still has all of it."
    INCOMPLETE = RULES, "If the tag's last version is incomplete, list the digest of another version."
    OTHER_PLATFORM = KEEPING, "Each node keeps only its own platform's image."

    # The list

    UNCLEAR_EDIT = RULES, "or peerd has restarted since, all entries of that repository are replacements"
    LISTS_DIFFER = RULES, "give all nodes the same `keep` in `--keep-file`"
    DIGEST_REMOVED = RULES, "Until the new entry is ready, the tag may be treated like a tag that is not listed."
    INVALID_ENTRY = RULES, "No entry is removed until you correct it."
    EMPTY_FILE = RULES, "Empty the file | Nothing changes."
    UNUSABLE_LIST = RULES, "It keeps its content, but serves deleted images only after you correct the list."
    LATE_LIST = RULES, "`peerd wait` waits up to two minutes for a node to receive the new list."

    def __init__(self, page: str, words: str) -> None:
        self.page = page
        self.words = words


def first_of(conditions: Mapping[Limit, object]) -> Limit | None:
    """The first limit whose condition holds."""
    return next((limit for limit, holds in conditions.items() if holds), None)

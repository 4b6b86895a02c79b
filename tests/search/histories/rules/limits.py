"""The only excuses for a broken rule. Each is a sentence of the manual, so that operators know of it too.

A rule first checks its promise, and looks for a limit only if that is broken. So the count of a limit in a run's
summary says how many failures it has excused.
"""

from collections.abc import Mapping
from enum import Enum

SECURITY = "security.md"
KEEPING = "keeping.md"
OUTAGES = "outages.md"


class Limit(Enum):
    """A page in docs, and its words without links and emphasis."""

    # A client has got what upstream refuses

    STAYS_PUBLIC = SECURITY, "Its manifests and blobs that were public stay so."
    PUBLIC_UNTIL_REFUSED = OUTAGES, "every client, unless upstream has refused an anonymous request for it since"
    CONSENT_TTL = SECURITY, "A revoked credential works for up to `--consent-ttl` and one second longer."
    UNSEEN_REFUSAL = SECURITY, "it works on nodes that have not seen it refused"
    REFUSAL_BY_404 = SECURITY, "Registries that refuse with 404 make a refusal look like a deletion."
    FORGOTTEN_REFUSAL = SECURITY, "Refusals can be forgotten."

    # An accepted client has got nothing

    REFUSED = SECURITY, "the node that saw this gives that credential nothing private of the repository or URL"
    REFUSED_ELSEWHERE = SECURITY, "It gets nothing private of the repository, whatever other nodes have recorded."
    REFUSED_PART = SECURITY, "any other 404, another 4xx, or a login page | only the requested blob, file or manifest"
    UNJUDGED_PAGE = SECURITY, "It does count if no holder can ask, as in the pause after a 429."
    LOST_RECORD = OUTAGES, "What they do not know to be allowed is refused, also if a record was lost."
    EVICTED = OUTAGES, "assumes that some node still has the content"
    NEVER_SEEN = KEEPING, "A private image can be pulled only with a credential that nodes saw accepted for it before."
    NOT_KNOWN_AS_PUBLIC = KEEPING, "Nodes know that it was public, or the holders have a credential for its registry."
    DELETED_FILE = KEEPING, "answers 404 for a model or URL | keep their copies | are refused"
    NEXT_CHECK = KEEPING, "Holders check upstream every minute"

    # A copy is gone

    REMOVED = SECURITY, "The exceptions are that you remove the entry, that you purge it"
    DAMAGED = SECURITY, "The cache's disk is trusted to keep files private, but not to keep them intact."
    REPLACED = KEEPING, "keep more copies than you replace nodes at a time"
    GIVING_WAY = KEEPING, "still has all of it | evicts it within seconds"
    NO_ROOM_FOR_BOTH = KEEPING, "does not fit otherwise, replaced versions are no longer kept"

    # An entry does not become ready

    NO_CREDENTIAL = KEEPING, "Holders fetch content without a pod, so they need their own credential."
    NO_LOGIN_FOR_URL = KEEPING, "A kept URL can have no login"
    NO_SOURCE = KEEPING, "One node's containerd or cache still has all of it."
    INCOMPLETE = KEEPING, "If the tag's last version is incomplete, list the digest of another version."
    OTHER_PLATFORM = KEEPING, "A holder keeps only the image of its own platform."

    # The list

    UNCLEAR_EDIT = KEEPING, "or the node has restarted since, they are all entries of that repository"
    LIST_DELAY = KEEPING, "A change reaches the nodes in about a minute."
    LISTS_DIFFER = KEEPING, "give all nodes the same `keep` in `--keep-file`"
    INVALID_ENTRY = KEEPING, "No entry is removed until you correct it."
    EMPTY_FILE = KEEPING, "empty the file | Nothing changes."
    UNUSABLE_LIST = KEEPING, "It keeps its content, but serves deleted images only after you correct the list."
    LATE_LIST = KEEPING, "The command waits up to two minutes for a node to receive the new list."

    def __init__(self, page: str, words: str) -> None:
        self.page = page
        self.words = words


def first_of(conditions: Mapping[Limit, object]) -> Limit | None:
    """The first limit whose condition holds."""
    return next((limit for limit, holds in conditions.items() if holds), None)

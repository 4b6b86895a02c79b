"""The names and media types under which nodes store and exchange the metadata from a hub.

They are a part of the cache's format (docs/development/design.md, Formats). So are the text of a `Target`, and the
bytes of `HubResponse.to_bytes` and `FileListing.to_bytes`, because these documents are found by their digests.
"""

import hashlib
from typing import Final, Literal

from app.content.names import Name
from app.hub.target import Target

RESPONSE_TYPE: Final = "application/vnd.peerd.hub-response"
LISTING_TYPE: Final = "application/vnd.peerd.hub-listing"

Kind = Literal["commit", "listing", "response"]


def name_of(hub_url: str, kind: Kind, request: Target | str, *, is_private: bool) -> Name:
    """Return the key under which nodes store a revision's commit, a commit's file list, or a response of the hub.

    For the kind `commit`, `request` is the result of `revision_of`. For the other kinds, it is the requested file or
    page.
    """
    return Name.of_hub(hub_url, f"{kind} {request}", is_private=is_private)


def revision_of(target: Target) -> str:
    """Return `<repository>@<revision>` for the target, without normalizing the spelling of either part."""
    return f"{target.repository}@{target.revision}"


def repository_scope(hub_url: str, target: Target) -> Name:
    """Return the key under which nodes record who may read the target's whole repository, and who was denied."""
    return Name.of_scope(f"{hub_url}/{target.description.repository}")


def request_scope(hub_url: str, target: Target) -> Name:
    """Return the key under which nodes record who may read one file or page. All revisions have the same key."""
    return Name.of_scope(f"{hub_url}/{target.at('')}")


def own_etag(file: Target) -> str:
    """Return an ETag for a file at a commit, for the case that the hub sends none.

    Clients store files by their ETag, so no two files may get the same ETag.
    """
    return hashlib.sha1(str(file).encode(), usedforsecurity=False).hexdigest()

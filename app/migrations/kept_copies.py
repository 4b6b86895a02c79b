"""Completes the kept copies of 0.3.0 and 0.4.0, which say neither what they are a copy of, nor who may read them.

Such a copy has only the hash of its goal, so the missing fields come from the keep list.
"""

import hashlib
import json
from collections.abc import Callable, Iterable
from typing import Protocol

from app.cache.layout import Layout
from app.content.names import Name
from app.content.reference import ImageReference, Reference
from app.migrations.documents import Document, Documents

_GRANTS_MAX = 64
"""How many grants an access record of those releases holds."""


class ListedGoal(Protocol):
    """An entry of the keep list (`app.keep.goal.Goal`)."""

    @property
    def id(self) -> str:
        """The key of the goal's copy in `kept.json`."""

    @property
    def subject(self) -> str:
        """The hash of the goal's repository or URL."""

    @property
    def reference(self) -> Reference:
        """The image, model or file."""


ReadGoals = Callable[[], Iterable[ListedGoal]]
"""Returns the valid entries of the keep list, or nothing if the list cannot be read."""


def complete(layout: Layout, documents: Documents, read_goals: ReadGoals) -> None:
    """Give each copy without a subject the subject of its goal, and an image also its tag and the node's grant.

    A copy whose goal is not in the list gets an empty subject, which belongs to no repository. The node protects that
    copy until a valid list lacks it, and the next start looks for its goal again.
    """
    copies = documents.read(layout.kept)
    incomplete = {goal_id: copy for goal_id, copy in copies.items() if not copy.get("subject")}
    if not incomplete:
        return
    goals = {goal.id: goal for goal in read_goals()}
    for goal_id, copy in incomplete.items():
        if (goal := goals.get(goal_id)) is None:
            copy["subject"] = ""
            documents.postpone("the keep list has no entry for one of the kept copies")
            continue
        copy["subject"] = goal.subject
        if isinstance(image := goal.reference, ImageReference):
            copy["names"] = _names(image, copy)
            copy["records"] = _own_grants(layout, documents, image, copy["parts"])
    documents.replace(layout.kept, copies)


def _names(image: ImageReference, copy: Document) -> dict[str, str]:
    """Return the resolution of the image's tag. Beside a digest, the tag counts only if upstream has deleted it."""
    if (tag := image.name) is None:
        return {}
    name = Name.of_deleted(tag) if image.digest else tag
    return {name.identity: json.dumps({"size": None, "digest": copy["version"], "seen_at": copy["seen_at"]})}


def _own_grants(layout: Layout, documents: Documents, image: ImageReference, parts: Iterable[str]) -> Document:
    """Return the records that let this node read a private image whatever its password is, if it has downloaded it.

    Those releases have a grant only for the password of that time. A node that has copied the image from peers has
    marked each private part, and upstream has never authorized that node. So a grant needs a private part that lacks
    the mark. A full record does not count, because it may have dropped the mark.
    """
    scope = Name.of_scope(f"{image.registry.lower().removesuffix(':443')}/{image.repository}").identity[:32]
    identities = (hashlib.sha256(digest.encode()).hexdigest() for digest in parts)
    paths = {identity: layout.kept.parent / f"consent/{identity[:2]}/{identity}.json" for identity in identities}
    grants = {identity: documents.read(path).get("grants", {}) for identity, path in paths.items()}
    private = {identity: granted for identity, granted in grants.items() if "public" not in granted}
    if not any(0 < len(granted) < _GRANTS_MAX and f"copied in {scope}" not in granted for granted in private.values()):
        return {}
    return {identity: {"is_private": True, "grants": {f"node-{scope}": None}} for identity in private}

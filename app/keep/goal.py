"""Describes a goal, which is content that this node should keep, and the node's progress towards it."""

from dataclasses import dataclass, field
from functools import cached_property

from app.access.background.readiness import ClientGroup, Servable, Unservable
from app.content.reference import ALL_FILES, FileSelection, ImageReference, Reference
from app.keep.formats import id_of_goal, subject_of
from app.keep.rules import Resolved, UpstreamState
from app.peer_rpc.documents import GoalState
from app.puller import PullJob


@dataclass(frozen=True)
class Goal:
    """An image, model or file that this node should keep.

    Attributes:
        reference: names the content. If it has a tag or a branch, the node downloads the new version whenever the tag
            or branch moves.
        unpack: whether containerd must also have the snapshots of the image.
        selection: which files of a model are kept.
    """

    reference: Reference
    unpack: bool = False
    selection: FileSelection = ALL_FILES

    @cached_property
    def id(self) -> str:
        """A hash that identifies the goal. It is the same on all nodes and after a restart."""
        return id_of_goal("kept", self.reference, self.selection)

    @cached_property
    def subject(self) -> str:
        """A hash of the repository or the URL. It stays the same if the operator edits the tag of a list entry."""
        return subject_of(self.reference)


@dataclass(slots=True)
class GoalProgress:
    """This node's progress towards one goal.

    Attributes:
        why: the reason why the goal is not ready, or a remark about a ready goal.
        upstream_state: the result of the last check of upstream.
        access: which clients could pull the copy without upstream, according to the last dry run (a simulated pull).
            None until this process has made a dry run of the current copy.
        job: the download in progress, if there is one.
        unsuitable: the image and the reason, if the image cannot be unpacked on this node.
        is_hashed: whether this process has hashed the kept content.
        is_checked: whether this process has also found that the copy contains everything that a pull needs.
        refusal: upstream's last word to this node, if that was a refusal. An outage does not end that.
        checks: for an image, the number of checks in which upstream still had the version that this node keeps.
        failures: the number of failed attempts in a row.
        due_at: the time of the next attempt, on the clock of the event loop.
    """

    goal: Goal
    state: GoalState = "waiting"
    why: str | None = None
    upstream_state: UpstreamState = field(default_factory=Resolved)
    access: Servable | Unservable | None = None
    job: PullJob | None = None
    unsuitable: tuple[ImageReference, str] | None = None
    is_hashed: bool = False
    is_checked: bool = False
    refusal: str | None = None
    checks: int = 0
    failures: int = 0
    due_at: float = 0.0

    @property
    def ready_for(self) -> ClientGroup | None:
        """The group of clients that can get the content without upstream; None unless the goal is ready."""
        return self.access.client_group if self.state == "ready" and isinstance(self.access, Servable) else None

    @property
    def is_resolved(self) -> bool:
        """Whether upstream responded normally to the last check."""
        return isinstance(self.upstream_state, Resolved)

    @property
    def is_steady(self) -> bool:
        """Whether all is well: the last attempt did not fail, and upstream responded normally to the last check."""
        return self.is_resolved and not self.failures

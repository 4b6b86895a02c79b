"""Finds out which clients could get a kept copy during an outage.

The keeper (the node with the copy) simulates a pull without upstream for each kind of client; see `dry_run`. If the
pull fails while upstream is up, a grant may merely be missing. The keeper then sends that client's requests to
upstream, and simulates the pull once more.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, Protocol

from app.access.background.dry_run import ANY_ACCEPTED, DryRun
from app.access.checks.content_access import ContentAccess
from app.access.records.cluster import ClusterFacts
from app.access.request import AccessRequest
from app.access.rules.decision import Decision, Denied
from app.access.rules.facts import DENYING, PUBLIC, THIS_NODE
from app.access.rules.policy import AccessPolicy
from app.content.names import Name, Resolution
from app.content.requester import Requester
from app.errors import ContentUnknown, PeerdError, UpstreamDenied, UpstreamForbidden, UpstreamRejected, without_frames
from app.resolver.build import Core

ASK_SECONDS = 120.0
"""A keeper sends a simulated client's requests to upstream, to get missing grants. This is the total timeout for those
requests, so that a slow upstream cannot stall the readiness check."""

POD_CHECKS = 10
"""If the dry run shows that clients of the pod listener cannot get a kept copy, the keeper repeats the dry run after
this many of its periodic checks."""


def shown_time(seconds: float) -> str:
    """Return a time since the epoch as the reasons for a failed goal show it."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


class ClientGroup(StrEnum):
    """The clients that can get a kept copy during an outage. The values are shown, and sent to peers."""

    EVERYBODY = "everybody"
    NODES = "nodes"
    """Clients on any node that has the same node credential as the keeper, and also the clients in `ACCEPTED`."""

    ACCEPTED = "accepted"
    """Only clients with a credential that upstream has accepted before."""


@dataclass(frozen=True, slots=True)
class ClientRole:
    """A simulated client that represents a client group in a dry run.

    Attributes:
        client_group: the group for which the copy is ready if this client's pull works.
        authorization: the client's `Authorization` header, if any.
        as_node: an access request with the node credential, if the client may use that credential.
        may_ask: whether the keeper may send this client's requests to upstream, to get missing grants.
        requester: whether the client is a local client or a pod at the pod listener.
    """

    client_group: ClientGroup
    authorization: str | None = field(default=None, repr=False)
    as_node: AccessRequest[None] | None = None
    may_ask: bool = True
    requester: Requester = Requester.NODE

    def policy(self, base: AccessPolicy) -> AccessPolicy:
        """Return the access policy for this simulated client, derived from `base`.

        If upstream denies a simulated pod, the denial is not recorded. A host may deny only pods, and a recorded denial
        would also lock out other clients. A local client reuses no verdict, because it is to find out the current one.
        """
        if self.requester is Requester.POD:
            return replace(base.for_pods(), records_denials=False)
        return replace(base, uses_node_credential=self.as_node is not None, checks_each_pull=True)


ACCEPTED_BEFORE: Final = ClientRole(ClientGroup.ACCEPTED, ANY_ACCEPTED, may_ask=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedCopy:
    """A complete kept copy on this node, as the input of a readiness check.

    The result of a check stays valid until one of these fields changes, or upstream denies one of the copy's clients.

    Attributes:
        scope: the repository or URL of the copy.
        names: the tags or URLs of the copy, with the versions to which they resolve.
        roles: the clients to simulate, the least privileged first.
        is_for_pods: whether the pod listener (`--hub-addr`) serves content from the copy's host. If so, and the pull
            of the first role works, that role is also simulated as a pod.
        is_online: whether upstream has just resolved the listed tag, model or URL to this copy's version.
        is_deleted: whether upstream has deleted this image, so that its 404s were no denials.
    """

    scope: Name
    names: Mapping[Name, Resolution]
    roles: Sequence[ClientRole]
    is_for_pods: bool
    is_online: bool
    is_deleted: bool = False


@dataclass(frozen=True, slots=True)
class DryRunClient:
    """What a `DryRunPull` needs in order to send requests as one simulated client.

    Attributes:
        access: handles the client's requests.
        authorization: the client's `Authorization` header, if any.
        offline_core: the resolver and cache behind `access` in a simulated outage; None if `access` asks upstream.
    """

    access: ContentAccess
    authorization: str | None = field(repr=False)
    offline_core: Core | None = None


DryRunPull = Callable[[DryRunClient], Awaitable[None]]
"""Requests each manifest, blob or file of a kept copy as a client would, without streaming layers or files. Raises
PeerdError if a request fails."""


@dataclass(frozen=True, slots=True)
class Servable:
    """The result of a readiness check if some clients can get the copy without upstream.

    Attributes:
        client_group: the widest group of clients that can get the copy.
        remark: a note for the operator, if the pod listener cannot serve the copy.
        copy: the input of the check.
        repeat_after: after how many of the keeper's periodic checks to repeat the dry run, because more clients may be
            able to get the copy by then. Infinity if no such change is expected.
        decisions: functions that repeat the dry run's decisions with the latest facts.
        is_public: whether this is an image that is public now, or that was public when some node kept it.
    """

    client_group: ClientGroup
    remark: str | None = None
    copy: CheckedCopy | None = field(default=None, compare=False)
    repeat_after: float = field(default=math.inf, compare=False)
    decisions: Sequence[Callable[[], Decision]] = field(default=(), compare=False)
    is_public: bool = field(default=False, compare=False)

    @property
    def may_widen(self) -> bool:
        """Whether the next check should repeat the dry run, because more clients may get the copy by then."""
        return self.repeat_after <= 1

    @property
    def has_lapsed(self) -> bool:
        """Whether this client group can no longer get the copy, because of a denial after the dry run."""
        return any(isinstance(decide(), Denied) for decide in self.decisions)


@dataclass(frozen=True, slots=True)
class Unservable:
    """The result of a readiness check if no client can get the copy without upstream.

    Attributes:
        reason: the explanation for the operator.
        is_incomplete: whether the pull failed for a reason other than access, such as a missing layer or file.
    """

    reason: str
    is_incomplete: bool = False


class DryRunClients(Protocol):
    """Builds the simulated clients of a readiness check, each with its own authorizer."""

    def offline(self, role: ClientRole, copy: CheckedCopy) -> tuple[DryRunClient, DryRun]:
        """Return a client that simulates a pull of a copy in an outage, and the object that decides its requests."""

    def online(self, role: ClientRole) -> DryRunClient:
        """Return a client of this node that asks upstream."""


@dataclass(frozen=True, slots=True)
class ReadinessCheck:
    """Finds out which clients could get a kept copy during an outage.

    `policy` is the access policy that this node applies to requests for images and files.
    """

    policy: AccessPolicy
    facts: ClusterFacts
    clients: DryRunClients

    async def check(self, copy: CheckedCopy, pull: DryRunPull) -> Servable | Unservable:
        """Find the widest client group that can get a copy without upstream."""
        await self.facts.replication.exchange_with_keepers(copy.scope, as_keeper=True)
        return await _CheckAttempt(self, copy, pull).widest_client_group()


@dataclass(slots=True)
class _CheckAttempt:
    """One readiness check of a kept copy, which simulates a pull by each kind of client.

    `repeat_after` says after how many periodic checks the simulation should be repeated; infinity means never.
    """

    readiness: ReadinessCheck
    copy: CheckedCopy
    pull: DryRunPull
    repeat_after: float = math.inf

    async def widest_client_group(self) -> Servable | Unservable:
        denial, error = None, None
        for role in self.copy.roles:
            dry_run, error = await self._simulate(role)
            if error is None:
                return await self._servable_for(role, dry_run)
            denial = dry_run.denial
            if role.as_node is not None and denial is Denied.CREDENTIAL:
                return Unservable(f"upstream has refused this node's credential{self._when_denied(THIS_NODE)}")
            # A node that knows the credential may be restarting, and a model may become public again.
            if role.as_node is not None or (role.may_ask and denial is Denied.ANONYMOUS):
                self.repeat_after = 1
        if denial is Denied.UNKNOWN:
            return Unservable(
                "no node has seen upstream give all of it to anybody, or to a credential that still counts"
                + self._when_denied(PUBLIC, "; it has refused anonymous requests")
            )
        return Unservable(denial or str(error), is_incomplete=denial is None)

    def _when_denied(self, principal: str, text: str = "") -> str:
        """Return `text` with the time of a principal's denial, or nothing if that principal is not denied."""
        known = self.readiness.facts.of(self.copy.scope)
        return f"{text} at {shown_time(known.date(principal, DENYING) / 1000)}" if known.denies(principal) else ""

    async def _servable_for(self, role: ClientRole, dry_run: DryRun) -> Servable:
        if (own := role.as_node) is not None:
            await self.readiness.facts.note_password(own, own.client, as_keeper=True)
        remark = None
        if self.copy.is_for_pods and self.readiness.policy.uses_records and role is self.copy.roles[0]:
            _, error = await self._simulate(replace(role, requester=Requester.POD, may_ask=True))
            if error is not None:
                remark = "not on the pod listener: upstream has not given it to a pod's request"
                self.repeat_after = min(self.repeat_after, POD_CHECKS)
        decisions = list(dry_run.repeats.values())
        return Servable(role.client_group, remark, self.copy, self.repeat_after, decisions, dry_run.is_public)

    async def _simulate(self, role: ClientRole) -> tuple[DryRun, PeerdError | None]:
        """Simulate a pull by `role` without upstream, and return its error, or None if the pull works.

        If facts are missing or undated while upstream is up, and `role.may_ask` is set, send the pull's requests to
        upstream, and simulate the pull again.
        """
        dry_run, error = await self._simulate_once(role)
        if not (self.copy.is_online and role.may_ask and (error is not None or dry_run.has_undated)):
            return dry_run, error
        try:
            async with asyncio.timeout(ASK_SECONDS):
                await self._ask_upstream(role)
        except UpstreamDenied, UpstreamRejected, UpstreamForbidden, ContentUnknown:
            return await self._simulate_once(role)
        except PeerdError, TimeoutError:
            self.repeat_after = 1
            return dry_run, error
        dry_run, error = await self._simulate_once(role)
        if error is not None:  # The online pull may have used cached responses, which add no fact.
            self.repeat_after = 1
        return dry_run, error

    async def _ask_upstream(self, role: ClientRole) -> None:
        """Send a pull's requests to upstream.

        A simulated pod's denial is not recorded. So a local client repeats the pull, in case it is denied too.
        """
        try:
            await self.pull(self.readiness.clients.online(role))
        except UpstreamDenied:
            if role.requester is Requester.POD:
                await self._ask_upstream(replace(role, requester=Requester.NODE))
            raise

    async def _simulate_once(self, role: ClientRole) -> tuple[DryRun, PeerdError | None]:
        client, dry_run = self.readiness.clients.offline(role, self.copy)
        try:
            await self.pull(client)
        except PeerdError as error:
            return dry_run, without_frames(error)
        return dry_run, None

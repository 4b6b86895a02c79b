"""Keeps the node credential usable during an outage, for kept images and for images that pods have pulled.

The node credential comes from `--registry-auth`, or from the kubelet's credential providers. It works in an outage only
for repositories in which access was recorded for it before.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from app.access.background.readiness import ACCEPTED_BEFORE, ClientGroup, ClientRole
from app.access.checks.requests import Requests, in_repository
from app.access.outages import NoUsableResponse
from app.access.records.store import now_ms
from app.access.repositories import scope_of
from app.access.request import AccessRequest
from app.access.rules.decision import ANONYMOUS, Allowed, Denied, Knowledge, Principals, decide
from app.access.rules.facts import PUBLIC, THIS_NODE, content_id
from app.content.location import ManifestInRegistry
from app.errors import PeerdError

LIST_SECONDS = 1.0
"""How long `follow_passwords` waits before its first pass, so that the node has time to read the keep list."""

PULLS_MAX = 1000
"""How many pulled manifests may wait in the queue of `follow_pulls`. Further manifests are not queued, so that the
queue cannot use unlimited memory."""


class NodeLogin:
    """Records and renews the access of the node credential to image repositories.

    `requests` must have a policy that may use the node credential. In all methods except `renew`, the reference in
    `image` must be a digest and not a tag.
    """

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._policy = requests.policy
        self._context = requests.context
        self._authorizer = requests.context.authorizer
        self._facts = requests.context.authorizer.facts
        self._pulls: asyncio.Queue[ManifestInRegistry] = asyncio.Queue(PULLS_MAX)

    async def renew(self, image: ManifestInRegistry) -> None:
        """Wait for a password from the kubelet's credential provider, before this node downloads an image."""
        await self._context.upstream.registries.renew_login(image)

    async def roles(self, image: ManifestInRegistry, *, is_missing: bool) -> list[ClientRole]:
        """Return the kinds of client to simulate in a dry run of a kept image, the least privileged first.

        This also records the node's current password. `is_missing` says that upstream has just responded with 404 for
        the image. A 404 instead of a 401 suggests that the login works, so it may end a denial of the node credential
        (`ClusterFacts.record_login`).
        """
        scope = scope_of(image)
        # Do not repeat an anonymous request that was denied, because registries count the 401s of each address.
        anybody = ClientRole(ClientGroup.EVERYBODY, may_ask=not self._facts.of(scope).denies(PUBLIC))
        if (own := await self._as_node(image)) is None:
            return [anybody, ACCEPTED_BEFORE]
        await self._facts.note_password(own, own.client)
        if is_missing:
            await self._facts.replication.exchange_with_keepers(scope, as_keeper=True)
            await self._facts.record_login(own, own.client, now_ms())
        of_nodes = [ClientRole(ClientGroup.NODES, as_node=own)] if await self.has_credential(image) else []
        return [anybody, *of_nodes, ACCEPTED_BEFORE]

    async def has_credential(self, image: ManifestInRegistry) -> bool:
        """Return whether this node has a credential for an image, and not just for other repositories of its registry.

        A credential that the repository has allowed before still counts after a denial, so that its revocation shows.
        """
        known, node = self._facts.of(scope_of(image)), await self._context.node_identity(image)
        is_for_others = known.denies(THIS_NODE) and not known.was_allowed(THIS_NODE)
        return node is not None and node.is_own_node_credential and not is_for_others

    async def note_accepted(self, image: ManifestInRegistry) -> None:
        """After upstream has served an image to this node, end any recorded denial of the node credential.

        The denial is ended by repeating the access check with that credential.
        """
        if (own := await self._as_node(image)) is not None:
            node = await self._facts.principals(own, own.client)
            if any(map(self._facts.of(own.scope).denies, node.current)):
                await self._ask(image, own)

    async def may_keep(self, image: ManifestInRegistry, *, is_missing: bool) -> bool:
        """Return whether this node has a credential for an image, or the records show that it needs none.

        If the result is False, the image is recorded as needing a password, so that a failing credential provider is
        reported.

        `is_missing` says that upstream responds with 404 for the image. Registries also send a 404 for private images
        to clients that are not logged in. So in that case, only a credential for the image's own registry counts.
        """
        if await self._context.upstream.registries.can_log_in(image):
            return True
        if not is_missing and (not self._policy.guards_digests or await self._context.node_identity(image)):
            return True
        if await self._authorizer.fallbacks.was_granted(self._requests.manifest(image)[0], ANONYMOUS):
            return True
        await self._context.upstream.registries.note_login_needed(image)
        return False

    async def follow_passwords(self, interval_seconds: float) -> None:
        """Periodically hash and remember this node's password for each repository on the keep list, until cancelled.

        Every node does this, so that it knows the hash of its previous password after a change. In an outage, the
        records may have a grant only for that previous password.
        """
        await asyncio.sleep(LIST_SECONDS)
        while True:
            for image in list(filter(None, self._authorizer.kept.scopes().values())):
                with suppress(PeerdError):
                    if (own := await self._as_node(image)) is not None:
                        await self._facts.note_password(own, own.client)
            await asyncio.sleep(interval_seconds)

    def note_pull(self, image: ManifestInRegistry) -> None:
        """Queue a manifest for `follow_pulls`, if the client has requested it with a credential."""
        if image.authorization is not None and not self._authorizer.spares_registry(image):
            with suppress(asyncio.QueueFull):
                self._pulls.put_nowait(replace(image, authorization=None))

    async def follow_pulls(self) -> None:
        """Record a verdict on the node credential in each private repository that pods pull. Runs until cancelled.

        A pull is authorized with its own secret first. That grant may not help other nodes in an outage, because with
        cloud logins, each kubelet has a different password. So this loop repeats the access check with the node
        credential, after running the provider's plugin if there is one.
        """
        while True:
            image = await self._pulls.get()
            with suppress(PeerdError):
                await self._log_in_after_pull(image)

    async def _log_in_after_pull(self, image: ManifestInRegistry) -> None:
        upstream = self._context.upstream
        known = self._facts.of(scope_of(image))
        if not known.is_private or (own := await self._as_node(image)) is None:
            return
        node = await self._facts.principals(own, own.client)
        content = content_id(self._requests.manifest(image)[1].key)
        decision = decide(Knowledge(content=content, facts=known), Principals(node.presented))
        if isinstance(decision, Allowed) and not known.denies(THIS_NODE):
            return
        if decision is Denied.CREDENTIAL and not await upstream.registries.awaits_provider(image):
            return  # The current password has been tried.
        await upstream.registries.renew_login(image)
        if await upstream.registries.can_log_in(image):
            await self._ask(image, own)
        else:
            await upstream.registries.note_login_needed(image)

    async def _ask(self, image: ManifestInRegistry, own: AccessRequest[None]) -> None:
        """Ask the registry for an image with the node credential, and only record the result."""
        request, lookup = self._requests.manifest(image)
        request = replace(request, client=own.client, identities=[own.client], begins_pull=True)
        with suppress(PeerdError, NoUsableResponse):
            await self._authorizer.ask(request, lookup)

    async def _as_node(self, image: ManifestInRegistry) -> AccessRequest[None] | None:
        """Return an access request with the node credential, or None if there is none for this registry."""
        node = await self._context.node_identity(image)
        return in_repository(image, node) if node is not None and node.is_own_node_credential else None

"""Finds what a client may get if upstream gives no usable response, such as the last known version.

The access records decide what the client may read. `app.access.outages` decides when the fallback is served.
"""

import logging
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn, TypeVar

from app.access.formats import AccessRecord
from app.access.outages import SILENT_IMAGE_SECONDS, Fallback
from app.access.records.check_cache import CheckCache
from app.access.records.cluster import ClusterRecords
from app.access.records.source import RecordSource
from app.access.request import AccessRequest, ContentVersion, Kept, StaleKind, UpstreamLookup, check_size
from app.access.rules.decision import ANONYMOUS, Allowed, Denied, Identity, Knowledge, LastFailure
from app.content.key import ContentKey
from app.content.location import FileAtUrl
from app.errors import ContentUnknown, PeerdError, UpstreamDenied, anew
from app.observability.metrics import Metrics
from app.response_date import ResponseDate

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Fallbacks:
    """Finds fallbacks in the access records of this node and its peers, without an access check at upstream."""

    record_source: RecordSource
    cluster_records: ClusterRecords
    check_cache: CheckCache
    kept: Kept
    metrics: Metrics

    async def find(self, request: AccessRequest[T], lookup: UpstreamLookup[T]) -> Fallback[ContentVersion[T]] | Denied:
        """Return the fallback for a request, or the reason why the client may read no version.

        Each of the client's identities is tried. The result is the first of these that exists:

        - A fallback with a version that may be served after any failure of upstream.
        - A fallback with a version that may be served only while upstream is down.
        - A fallback that raises a 401, to ask the client to log in.
        - A fallback that raises upstream's error once the request's `timeout_seconds` have passed.
        - The reason for the denial.
        """
        silent_seconds = request.silent_seconds if request.digest_version is None else SILENT_IMAGE_SECONDS
        only_in_outage: list[Fallback[ContentVersion[T]]] = []
        consulted: dict[ContentKey, Knowledge] = {}
        denied = Denied.UNKNOWN
        for identity in dict.fromkeys((request.client, *request.identities, request.client.plain, ANONYMOUS)):
            if identity.expires_at <= time.time():
                denied = Denied.EXPIRED
                continue
            version = request.digest_version or await lookup.last_known(identity)
            if version is None or (key := version.key) is None:
                continue
            if key not in consulted:
                consulted[key] = await self._consult(request, key)
            known = replace(
                consulted[key],
                visibility=version.visibility,
                last_failure=self._last_failure(request, identity, version),
            )
            if isinstance(verdict := await self.record_source.verdict(request, identity, known), Denied):
                denied = verdict if denied is Denied.UNKNOWN else denied
                continue
            if version.usable_until <= time.time():
                denied = Denied.STALE
                continue
            serve = partial(self._serve, request, lookup, identity, version, known, verdict)
            # For deleted content, even a 404 from a healthy upstream counts as an outage.
            if not verdict.needs_outage or known.is_deleted:
                return Fallback(serve, needs_outage=False, silent_seconds=silent_seconds, is_kept=known.report.is_kept)
            # Only `--consent cluster` may serve kept content after mere silence. An imported image needs a real outage.
            is_prompt = known.is_unrestricted_by_policy and known.report.is_kept
            only_in_outage.append(Fallback(serve, needs_outage=True, silent_seconds=silent_seconds, is_kept=is_prompt))
        if only_in_outage:
            return only_in_outage[0]
        is_kept = any(known.report.is_kept for known in consulted.values())
        scopes = [self.cluster_records.record(request.scope), *(known.report.scope for known in consulted.values())]
        has_grants = any(known.has_grants for known in consulted.values())
        error = _error(request, _challenge(request, scopes, has_grants=has_grants), silent_seconds)
        return denied if error is None else replace(error, is_kept=is_kept and request.digest_version is not None)

    async def may_read(
        self,
        request: AccessRequest[T],
        identity: Identity,
        version: ContentVersion[T],
        parts: Iterable[ContentKey] = (),
    ) -> bool:
        """Return whether the records allow an identity to read a version during an outage.

        `parts` are the blobs and manifests of an image. The result is False if the identity is denied for any of them.
        """
        if version.key is None:
            return False
        request = replace(request, identities=[identity])
        known = replace(await self._consult(request, version.key), visibility=version.visibility)
        if isinstance(await self.record_source.verdict(request, identity, known), Denied):
            return False
        of_parts = (replace(known, key=part, is_deleted=False) for part in parts)
        return Denied.CREDENTIAL not in [await self.record_source.verdict(request, identity, one) for one in of_parts]

    async def was_granted(self, request: AccessRequest[T], identity: Identity, version: ContentVersion[T]) -> bool:
        """Return whether the records would allow an identity to read a version, if 404s for that version are ignored.

        Denials of the whole repository or URL still apply, even if they were caused by a 404.
        """
        if version.key is None:
            return False
        request = replace(request, identities=[identity])
        known = replace(await self.record_source.consult(request, version.key), is_deleted=True)
        return isinstance(await self.record_source.verdict(request, identity, known), Allowed)

    def served_stale(self, kind: StaleKind, what: object, response_date: ResponseDate, reason: PeerdError) -> None:
        """Count in the metrics, and log, that a stale version of `what` was served because of `reason`."""
        self.metrics.served_stale(kind)
        log.warning(
            "serving the last known version of %s, from %.0f s ago: %s", what, response_date.age_seconds, reason
        )

    async def _consult(self, request: AccessRequest[T], key: ContentKey) -> Knowledge:
        known = await self.record_source.consult(request, key)
        return replace(
            known,
            is_deleted=self.kept.is_deleted(key, request.scope),
            is_unrestricted_by_policy=request.is_unrestricted_by_policy,
            is_ready=request.digest_version is None and self.kept.is_ready(request.scope),
        )

    def _last_failure(
        self, request: AccessRequest[T], identity: Identity, version: ContentVersion[T]
    ) -> LastFailure | None:
        result = self.check_cache.get(request, identity)
        if request.digest_version is not None or not isinstance(result, PeerdError):
            return None
        if not isinstance(result, ContentUnknown):
            return LastFailure.DENIED
        is_later = (
            version.response_date is not None
            and self.check_cache.response_date(request, identity).at > version.response_date.at
        )
        return LastFailure.MISSING if is_later else LastFailure.MISSING_EARLIER

    async def _serve(
        self,
        request: AccessRequest[T],
        lookup: UpstreamLookup[T],
        identity: Identity,
        version: ContentVersion[T],
        known: Knowledge,
        verdict: Allowed,
        reason: PeerdError,
    ) -> ContentVersion[T]:
        # A fallback may be served, and reused, some seconds after it was found.
        if min(identity.expires_at, version.usable_until) <= time.time():
            raise anew(reason)
        version = version.with_size(verdict.size)
        await check_size(request, lookup, version)
        await self.record_source.record_use(request, identity, known, verdict)
        if request.stale_kind is not None:
            self.served_stale(request.stale_kind, request.location, version.response_date or ResponseDate.now(), reason)
        return version


def _challenge(request: AccessRequest[T], scopes: Sequence[AccessRecord], *, has_grants: bool) -> str | None:
    """Return the `WWW-Authenticate` value to send in upstream's place, or None if a login would not help.

    containerd sends its pull secret only after a challenge.
    """
    if request.client.plain == ANONYMOUS and any(one.wants_password for one in scopes):
        return 'Basic realm="peerd"'
    can_log_in = not isinstance(request.location, FileAtUrl) and request.location.can_log_in
    return 'Bearer realm="peerd"' if can_log_in and (has_grants or any(one.is_refused for one in scopes)) else None


def _error(
    request: AccessRequest[T], challenge: str | None, silent_seconds: float
) -> Fallback[ContentVersion[T]] | None:
    """Return a fallback that raises an error, for a client that may read no version.

    The error is a 401 with `challenge`, or else upstream's failure after the request's `timeout_seconds`. Return None
    if there is neither a challenge nor a timeout.
    """
    if challenge is not None:
        ask = partial(_ask_for_login, challenge)
        return Fallback(ask, needs_outage=False, silent_seconds=silent_seconds, is_reusable=False)
    if (seconds := request.timeout_seconds) is not None:
        return Fallback(_fail, needs_outage=False, silent_seconds=seconds, is_reusable=False)
    return None


async def _fail(reason: PeerdError) -> T:
    raise reason


async def _ask_for_login(challenge: str, reason: PeerdError) -> NoReturn:
    raise UpstreamDenied(f"{reason}, and the content needs a credential", status=401, challenge=challenge)

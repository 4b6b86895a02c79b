"""Stores this node's access records and denials on disk, and summarizes them for peers.

An access record says which clients upstream has authorized for some content or for a scope (a repository or a URL). The
records survive a restart, and decide who may read cached content during an outage.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from cachetools import LRUCache

from app.access.formats import (
    ACCEPTED_FOLDER,
    OTHERS_FOLDER,
    AccessRecord,
    AccessReport,
    anonymous_denial_mark,
    confirmed_in,
    grant_keys,
    is_record_of_file,
    principal_in,
    record_id,
    record_text,
)
from app.access.records.access_list_files import AccessListFiles
from app.access.request import Kept
from app.cache.advertised import NO_LISTENER, KeyListener
from app.cache.capacity import table_blocks
from app.cache.chunk_cache import ChunkCache
from app.cache.document_table import DocumentKind, DocumentTable
from app.containerd.store.inventory import SharedImage
from app.content.digest import Digest
from app.content.key import ContentKey, common_name
from app.content.names import OWN_DOCUMENTS, Name
from app.response_date import ResponseDate
from app.upstream import normal_registry

log = logging.getLogger(__name__)

RECORDS_MAX = 20_000
"""How many disk blocks the access records of images may use, so that they cannot fill the disk. The records of files
have a separate limit of the same size. A small cache quota lowers both limits.

Beyond the limit, the oldest records are deleted. Records of content that this node has are not deleted, because they
are needed in an outage.
"""

IN_MEMORY_MAX = 1024
"""How many recently used records are cached in memory. The same limit applies separately to records that could not be
written to disk, and that wait in memory for another attempt."""

_TRIMMED_AT_ONCE = RECORDS_MAX // 5

DENIALS_MAX = 20_000
"""How many denials a node stores in each of two groups, before it deletes the group's oldest denial. One group is for
credentials that upstream had authorized earlier, and one is for all others. So a flood of made-up credentials cannot
displace the denial of a revoked credential."""


class LocalRecords:
    """The access records, denials and access lists that this node stores.

    `images` returns the images that containerd has in each repository. `listener` receives the keys that advertise the
    records in gossip (`grant_keys`).
    """

    def __init__(
        self,
        cache: ChunkCache,
        images: Callable[[], Mapping[Name, Sequence[SharedImage]]],
        kept: Kept,
        *,
        listener: KeyListener = NO_LISTENER,
        limit: int = RECORDS_MAX,
    ) -> None:
        self._listener = listener
        self._advertised: dict[str, tuple[str, ...]] = {}
        self._kept = kept
        self._cache = cache
        self._images = images
        self._table = DocumentTable(cache.layout.access_records(), cache.layout.access_record, _stored_kind, cache)
        self._limit = min(limit, table_blocks(cache.quota))
        self._next_trim = dict.fromkeys(DocumentKind, self._limit)
        self._latest: LRUCache[str, AccessRecord] = LRUCache(IN_MEMORY_MAX)
        self._unsaved: LRUCache[str, tuple[AccessRecord, DocumentKind]] = LRUCache(IN_MEMORY_MAX)
        self.denials = Denials(cache.layout.refusals)
        self.lists = AccessListFiles(cache.layout.access_lists)
        self._changes = 0
        self._scope_changes = 0

    @property
    def revision(self) -> int:
        """A counter that grows whenever a record or a denial changes, or `put` retries a failed write."""
        return self._changes + self.denials.changes

    @property
    def scope_revision(self) -> int:
        """A counter that grows whenever a denial, the record of a scope, or the effect of an access list changes.

        Of all that this node stores, only these can end the access to a kept copy, which has its own grants.
        """
        return self._scope_changes + self.denials.changes + self.lists.changes

    def get(self, about: ContentKey | Name) -> AccessRecord:
        """Return the record of some content or of a scope, or an empty record if there is none.

        For a scope, `is_private` and `is_refused` are also set if `denials` or the access list says that upstream
        denies anonymous requests.
        """
        record = self._stored(record_id(about))
        if isinstance(about, Name) and self._is_anonymous_denied(about):
            return record | AccessRecord(is_private=True, is_refused=True)
        return record

    def with_kept_copies(self, about: ContentKey | Name) -> AccessRecord:
        """Return this node's record for `about`, merged with the record for `about` in this node's kept copies."""
        of_kept_copies = self._kept.record(record_id(about))
        return self.get(about) if of_kept_copies is None else self.get(about) | of_kept_copies

    def _is_anonymous_denied(self, scope: Name) -> bool:
        if anonymous_denial_mark(scope) in self.denials:
            return True
        access = self.lists.get(scope)
        return bool(access) and access.denies(principal_in(scope))

    def _stored(self, identity: str) -> AccessRecord:
        if (record := self._latest.get(identity)) is not None:
            return record
        if identity in self._unsaved:
            return self._unsaved[identity][0]
        try:
            text = self._table.read(identity)
            return (
                AccessRecord()
                if text is None
                else self._latest.setdefault(identity, AccessRecord.model_validate_json(text))
            )
        except (OSError, ValueError):
            return AccessRecord(is_private=True)

    def put(self, about: ContentKey | Name, record: AccessRecord) -> None:
        """Replace a record, and retry any earlier writes that the disk has refused."""
        own = record_id(about)
        old = self._stored(own)
        is_new = record != old or list(record.grants) != list(old.grants)
        if is_new and isinstance(about, Name):
            self._scope_changes += 1
        # A record may have been trimmed from the disk before its content was cached.
        is_only_in_memory = bool(record.grants) and own not in self._table
        if is_new or is_only_in_memory:
            self._latest[own] = record
            self._unsaved[own] = record, _kind_of(about)
            if _kind_of(about) is DocumentKind.IMAGE:
                self._advertise(own, record)
        if self._unsaved:
            self._changes += 1
        try:
            while (identity := next(iter(self._unsaved), None)) is not None:
                unsaved, kind = self._unsaved[identity]
                self._table.write(identity, record_text(unsaved, is_of_file=kind is DocumentKind.FILE), kind)
                del self._unsaved[identity]
        except OSError as error:
            log.log(logging.WARNING if is_new else logging.DEBUG, "could not save upstream's consent: %s", error)
        for kind in DocumentKind:
            if self._table.blocks(kind) > self._next_trim[kind]:
                self._trim(kind)

    def end_anonymous_denial(self, scope: Name) -> None:
        """Reset the record of a scope, and end its denial of anonymous requests.

        If the disk refuses writes, the denial applies again after a restart. The version that upstream has just sent
        was then not stored either, so the node would otherwise serve the older version, which upstream has denied.
        """
        self.put(scope, AccessRecord())
        self.denials.discard(anonymous_denial_mark(scope), until_restart=bool(self._unsaved))

    def take_over(self, records: Mapping[str, AccessRecord]) -> None:
        """Merge the records of a kept copy, given by `record_id`, into this node's own records.

        The grants then still apply when the copy is no longer kept.
        """
        for identity, record in records.items():
            self.put(Name(identity), self._stored(identity) | record)

    async def advertise_stored(self) -> None:
        """Advertise in gossip the image records that an earlier process has stored.

        There may be many records, so other tasks get to run in between.
        """
        for identity in self._table:
            with suppress(OSError, ValueError):
                text = None if identity in self._unsaved else self._table.read(identity)
                if text is not None and not is_record_of_file(text):
                    self._advertise(identity, AccessRecord.model_validate_json(text))
            await asyncio.sleep(0)

    def _advertise(self, identity: str, record: AccessRecord) -> None:
        before = set(self._advertised.pop(identity, ()))
        if now := record.advertised:
            self._advertised[identity] = now
        self._listener.withdraw(key for one in before.difference(now) for key in grant_keys(identity, one))
        self._listener.advertise(key for one in set(now) - before for key in grant_keys(identity, one))

    def _trim(self, kind: DocumentKind) -> None:
        step = self._limit // 10
        before = self._table.blocks(kind)
        deleted = self._table.trim(kind, self._limit - step, at_once=_TRIMMED_AT_ONCE, protected=self._ids_in_use())
        for identity in deleted:
            self._advertise(identity, AccessRecord())
        self._changes += 1
        left = self._table.blocks(kind)
        is_unfinished = before - left >= _TRIMMED_AT_ONCE
        self._next_trim[kind] = self._limit if is_unfinished else max(self._limit, left + step)

    def report(self, key: ContentKey, scope: Name, host: str) -> AccessReport:
        """Return what this node tells peers about access to content that is requested in `scope` at `host`.

        The report combines the access records with what containerd's images and the cache show about the content's
        origin. It leaves out the grants of denied principals, and of this node itself.
        """
        digest = Digest.parse(common_name(key.text)) if key.names_digest else None
        keys = [key] if digest is None else [key, ContentKey.of_unverified(digest, host)]
        containing = [(name, one) for name, images in self._images().items() for one in images if digest in one.blobs]
        own = [image for name, image in containing if name == scope]
        record = self.with_kept_copies(key)
        of_scope = self.with_kept_copies(scope)

        # containerd's labels prove no download for content that this node has copied. The node writes such copies into
        # containerd, where a later pull labels them without downloading them.
        trusts_labels = not record.is_copied
        of_host = (one for _, one in containing if normal_registry(one.location.registry) == normal_registry(host))
        is_pulled_from_host = trusts_labels and any(digest in one.from_host for one in of_host)
        is_from_host = is_pulled_from_host or any(self._is_from(one, host) for one in keys)
        if any(one.is_imported or (trusts_labels and digest in one.from_repository) for one in own):
            record = AccessRecord(grants={confirmed_in(scope): None}) | record
        elif digest is not None:
            record |= record.confirmation(scope, of_scope)
        is_proved = is_from_host and record.grants_to(confirmed_in(scope))
        are_unrestricted = {self.is_unrestricted(one, scope) for one in own if one.is_imported or is_proved}

        denied = self.lists.get(scope).denied()
        report = AccessReport(
            content=record.for_others(self.denials).without(denied),
            scope=of_scope.for_others(self.denials).without(denied),
            is_from_host=is_from_host,
            is_in_scope=True in are_unrestricted,
            is_in_closed_image=False in are_unrestricted,
            is_kept=(entry := self._cache.get(key)) is not None and self._cache.is_kept(entry),
        )
        if self._kept.keeps(key, scope) or (
            scope in self._kept.scopes() and report.is_part_of(scope, is_trusted=False)
        ):
            return report.model_copy(update={"is_in_kept_scope": True})
        return report

    def images_in(self, scope: Name) -> Sequence[SharedImage]:
        """Return the images of a repository that containerd has."""
        return self._images().get(scope, ())

    def is_unrestricted(self, image: SharedImage, scope: Name) -> bool:
        """Return whether an image in containerd is imported, public, or marked as readable by every client."""
        if image.is_imported:
            return True
        record = self.get(ContentKey.of_digest(image.root))
        return record.is_public or record.is_marked_unrestricted_in(scope)

    def _is_from(self, key: ContentKey, host: str) -> bool:
        """Return whether this node's cache has bytes of this content that came from `host`."""
        entry = self._cache.get(key)
        if entry is None or not entry.owned or not (entry.present or entry.whole):
            return False
        # peerd's own documents, such as a hub's metadata, are stored by digest too, but the host does not serve them as
        # content.
        is_content = not (entry.meta.media_type or "").startswith(OWN_DOCUMENTS)
        return is_content and normal_registry(entry.meta.source) == normal_registry(host)

    def _ids_in_use(self) -> Iterator[str]:
        """Yield the IDs of the records that must not be trimmed, because the cache or containerd needs them."""
        repositories = self._images()
        blobs = (image.blobs | image.absent for images in repositories.values() for image in images)
        digests = {entry.meta.digest for entry in self._cache}.union(*blobs)
        keys = [*(entry.meta.key for entry in self._cache), *map(ContentKey.of_digest, filter(None, digests))]
        yield from map(record_id, keys)
        yield from map(record_id, repositories)
        yield from self._of_cached_repositories()

    def _of_cached_repositories(self) -> set[str]:
        """Return the record IDs of the repositories of cached private manifests.

        A repository's record shows which credentials upstream has authorized before. If such a credential is denied
        later, its denial is stored where denials of made-up credentials cannot displace it.
        """
        manifests = (entry.meta.key for entry in self._cache if entry.meta.kind == "manifest")
        return {scope for key in manifests if (scope := self.get(key).scope) is not None}


def _kind_of(about: ContentKey | Name) -> DocumentKind:
    is_of_file = about.is_file_scope if isinstance(about, Name) else not about.names_digest
    return DocumentKind.FILE if is_of_file else DocumentKind.IMAGE


def _stored_kind(text: str) -> DocumentKind:
    return DocumentKind.FILE if is_record_of_file(text) else DocumentKind.IMAGE


class Denials:
    """The denials that this node has seen.

    A denial lasts until upstream authorizes the credential through this node again, or until `limit` newer denials have
    displaced it. Each denial is an empty file in `folder`, whose name is the denial's mark (`formats.mark_of`). Even a
    full disk can usually create such a file, and a power loss cannot leave it half-written.
    """

    def __init__(self, folder: Path, limit: int = DENIALS_MAX) -> None:
        self.changes = 0
        self._limit = limit
        self._others = folder / OTHERS_FOLDER
        self._accepted = folder / ACCEPTED_FOLDER
        self._oldest_first: dict[Path, dict[str, float]] = {self._others: {}, self._accepted: {}}
        for place, marks in self._oldest_first.items():
            with suppress(OSError):
                place.mkdir(parents=True, exist_ok=True)
                found = sorted((path.stat().st_mtime, path.name) for path in place.iterdir())
                marks |= {mark: denied_at for denied_at, mark in found}

    def __contains__(self, mark: object) -> bool:
        return any(mark in marks for marks in self._oldest_first.values())

    def date_of(self, mark: str) -> int:
        """Return when upstream last sent the denial that is stored under the name `mark`, or 0 if there is none.

        The time is in milliseconds since the epoch.
        """
        return int(1000 * max(marks.get(mark, 0.0) for marks in self._oldest_first.values()))

    def add(self, mark: str, response_date: ResponseDate | None = None, *, was_accepted: bool) -> None:
        """Store a denial that upstream sent at `response_date`, or by default just now.

        `was_accepted` says whether the credential was authorized before; such denials have their own limit. If the disk
        refuses the write, the denial lasts only until the next restart.
        """
        marks = self._oldest_first[place := self._accepted if was_accepted else self._others]
        response_date = response_date or ResponseDate.now()
        denied_at = response_date.at
        before = marks.pop(mark, denied_at)
        if response_date.is_repeated:  # A cached response must not backdate a newer denial.
            denied_at = max(denied_at, before)
        marks[mark] = denied_at
        self.changes += 1
        try:
            place.mkdir(parents=True, exist_ok=True)
            (place / mark).touch()
            os.utime(place / mark, (denied_at, denied_at))
        except OSError as error:
            log.warning("could not save that upstream denied access: %s", error)
        if len(marks) > self._limit:
            self._remove(place, next(iter(marks)))

    def discard(self, mark: str, *, until_restart: bool = False) -> None:
        """Remove the denial that is stored under the name `mark`, if there is one. `until_restart` leaves its file."""
        for place, marks in self._oldest_first.items():
            if mark in marks:
                self._remove(place, mark, leaves_file=until_restart)

    def _remove(self, place: Path, mark: str, *, leaves_file: bool = False) -> None:
        del self._oldest_first[place][mark]
        self.changes += 1
        if not leaves_file:
            with suppress(OSError):
                (place / mark).unlink()

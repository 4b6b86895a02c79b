"""Downloads images, models and files to this node before clients request them, for preheats and kept content.

It uses the same reader that serves clients. First it reads all manifests and sizes, so that the total is known. Then it
downloads the blobs, a few in parallel. For an image, it downloads the manifest for this node's platform with its
configuration and layers, and the indexes that lead to the manifest. Each blob is downloaded completely, and verified
if it has a digest. A foreign layer (one that is hosted outside the registry) is skipped if it is unavailable.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial

from app.access.checks.content_access import ContentAccess
from app.cache import advertised
from app.cache.chunk_cache import ChunkCache
from app.content.byte_range import ByteRange
from app.content.digest import Digest
from app.content.image_walk import ImageBlob, ImageWalk, skipped_layer
from app.content.key import ContentKey
from app.content.location import BlobInRegistry, FileAtUrl, Location, ManifestInRegistry
from app.content.manifest_document import Platform
from app.content.names import Name, Resolution
from app.content.reference import FileReference, ImageReference, ModelReference, parse_reference
from app.content.requester import Requester
from app.content.source import Content
from app.content.url_digest import digest_in_url
from app.errors import ContentError, ContentUnknown, NotCached, PeerdError, without_frames
from app.hub.files import HubFile, HubFiles
from app.hub.hub import Hub
from app.hub.source import Unlisted
from app.hub.target import parse_target
from app.peer_rpc.documents import PullInstruction, PullProgress, PullState
from app.resolver.blobs import Found, Readable

log = logging.getLogger(__name__)

PARALLEL_DOWNLOADS = 3
"""Number of blobs to download in parallel, as containerd does."""

ANNOUNCED_WITHIN_SECONDS = 5.0
"""How long to wait for another node to advertise the content in gossip. After that, upstream may be used too."""

ANNOUNCED_POLL_SECONDS = 0.05

NODES_TIMEOUT_SECONDS = 10.0
"""How long other nodes may send no data of a blob before upstream is used."""

RETRY_SECONDS = 0.3


class Via(Enum):
    """How a job gets access to images."""

    ANY = auto()
    """Download as a client would: from any source, after upstream has authorized the request."""

    COPY = auto()
    """Download from other nodes, because upstream cannot supply the image now.

    The access check is skipped for a manifest or blob if the nodes' records show that it is public, or that it belongs
    to the image's repository.
    """


@dataclass(frozen=True, slots=True)
class _PlannedDownload:
    """A blob or file that a job has to download.

    Attributes:
        part: the content ID under which `PullJob.parts` lists it.
        urls: for a foreign layer, the URLs to try if the registry does not have it.
        model: for a file of a model, the `HubFiles` object that reads it, and the file's description.
        positions: the indexes of the job's references that need this download.
        cached: empty at first. The content is appended when its download is complete, so that the job can check at its
            end that nothing was evicted.
    """

    location: Location
    part: str
    size: int
    urls: tuple[FileAtUrl, ...] = ()
    model: tuple[HubFiles, HubFile] | None = None
    positions: set[int] = field(default_factory=set)
    cached: list[Content] = field(default_factory=list)

    @property
    def key(self) -> ContentKey | None:
        """The content key of the finished download; None if the download has no digest."""
        location = self.location
        if location.digest is None:
            return None
        if isinstance(location, FileAtUrl) and location.is_private:
            return ContentKey.of_private(location.digest, location.host)
        return ContentKey.of_digest(location.digest)


@dataclass(eq=False, repr=False)
class PullJob:
    """The state of one download instruction on this node. `progress` can be read at any time.

    Attributes:
        authorization: the credential for model hubs. It is separate from the instruction, which is sent to other nodes.
        private_commits: the commit of each private model, by reference. A preheat passes these commits to the other
            nodes, which have no token to ask the hub.
        principals: the hashed identities that may read each private model, by reference. A preheat passes them on too.
        versions: the digest, commit or content ID to which each reference has resolved.
        parts: the sizes of all manifests, blobs, files and hub responses of the references, by `Meta.content_id`.
        names: what the URLs and hub requests of the job have resolved to, for use without upstream.
        has_all_names: whether `names` is complete. It is incomplete if some of a hub's responses did not stay in the
            cache.
        errors: the first error of each reference, by the reference's index in the instruction.
        done: the number of bytes in complete manifests and blobs.
        total: the number of bytes of the whole instruction; None until it is known.
    """

    instruction: PullInstruction
    authorization: str | None = None
    via: Via = Via.ANY
    private_commits: dict[str, str] = field(default_factory=dict)
    principals: dict[str, tuple[str, ...]] = field(default_factory=dict)
    versions: list[str] = field(default_factory=list)
    parts: dict[str, int] = field(default_factory=dict)
    names: dict[Name, Resolution] = field(default_factory=dict)
    has_all_names: bool = True
    errors: dict[int, Exception] = field(default_factory=dict)
    state: PullState = "waiting"
    total: int | None = None
    done: int = 0
    _readings: set[Readable] = field(default_factory=set)
    _left_out: list[str] = field(default_factory=list)

    @property
    def progress(self) -> PullProgress:
        """A snapshot of the job's state, its errors, and the bytes downloaded so far, including unfinished blobs."""
        done = self.done + sum(readable.progress() for readable in self._readings)
        errors = [
            f"{parse_reference(self.instruction.references[position])}: {error}"
            for position, error in sorted(self.errors.items())
        ]
        return PullProgress(
            self.state,
            done,
            self.total,
            "; ".join(errors) or None,
            frozenset(range(len(self.instruction.references)) if self.ended else ()).difference(self.errors),
            "; ".join(self._left_out) or None,
        )

    @property
    def ended(self) -> bool:
        """Whether the instruction has finished or failed."""
        return self.state in ("finished", "failed")

    @contextmanager
    def reading(self, readable: Readable, size: int) -> Iterator[None]:
        """Track a download of `size` bytes within this block. It is complete if the block ends without an error."""
        self._readings.add(readable)
        try:
            yield
            self.done += size
        finally:
            self._readings.discard(readable)

    def skip(self, size: int, reason: str) -> None:
        """Skip a foreign layer of `size` bytes that is not available; the image is still useful without it."""
        if self.total:
            self.total -= size
        self._left_out.append(reason)

    def fail(self, positions: Iterable[int], error: Exception) -> None:
        """Record an error for the references with these indexes, unless they already have one."""
        for position in positions:
            self.errors.setdefault(position, without_frames(error))

    def check(self) -> None:
        """Raise the first error, if any."""
        for error in self.errors.values():
            raise error

    def end(self) -> None:
        """Mark the instruction as finished or failed."""
        self.authorization = None  # The job stays in memory for its progress, but the credential need not.
        self.state = "failed" if self.errors else "finished"


class Puller:
    """Executes download jobs, which bring whole images, models and files into this node's cache."""

    def __init__(
        self,
        cache: ChunkCache,
        access: ContentAccess,
        hubs: Mapping[str, Hub],
        *,
        registry_hosts: Collection[str],
        is_announced: Callable[[str], bool],
        renew_login: Callable[[ManifestInRegistry], Awaitable[None]],
    ) -> None:
        """`is_announced` returns whether another live node advertises a gossip key, such as `advertised.whole(key)`."""
        self._cache = cache
        self._access = access
        self.hubs = hubs
        self._registry_hosts = registry_hosts
        self._is_announced = is_announced
        self._renew_login = renew_login

    async def pull(self, job: PullJob) -> None:
        """Download all references of a job.

        Errors are recorded in the job instead of being raised, and the failure of one reference does not stop the
        others.
        """
        job.state = "running"
        positions = range(len(job.instruction.references))
        try:
            planned = await self.plan(job)
            job.total = job.done + sum(one.size for one in planned)
            slots = asyncio.Semaphore(PARALLEL_DOWNLOADS)
            # A second host of the same digest must find the first host's copy, or it would get no copy of its own.
            turns = defaultdict[str, asyncio.Lock](asyncio.Lock)
            async with asyncio.TaskGroup() as tasks:
                for one in planned:
                    tasks.create_task(self._fetch(job, one, turns[one.part], slots), name=f"pull {one.location}")
            self._fail_evicted(job, planned)
        except asyncio.CancelledError:
            job.fail(positions, PeerdError("the node was stopped"))
            raise
        except Exception:
            log.exception("pull %s failed", job.instruction.id)
            job.fail(positions, PeerdError("internal error; see the log of this node"))
        finally:
            job.end()

    async def download(self, blob: ImageBlob) -> None:
        """Download one blob, with the credential in its location. Raises PeerdError or OSError."""
        job = PullJob(PullInstruction("one blob", (str(blob.location),)))
        await self._fetch_from_anywhere(job, _PlannedDownload(blob.location, str(blob.location.digest), blob.size))

    # Planning

    async def plan(self, job: PullJob) -> Sequence[_PlannedDownload]:
        """Resolve the references of a job, and return the blobs and files to download.

        This fills in `job.versions` and `job.parts`, but downloads only manifests and metadata. Errors are recorded in
        the job.
        """
        planned: dict[tuple[str, str, ContentKey | None], _PlannedDownload] = {}
        for position, text in enumerate(job.instruction.references):
            try:
                for one in await self._plan_reference(job, text):
                    # Images share layers: download each digest only once from each host.
                    first = planned.setdefault((one.part, one.location.host, one.key), one)
                    first.positions.add(position)
                    if isinstance(one.location, BlobInRegistry) and one.location != first.location and not one.urls:
                        await self._find(job, one)  # The registry must confirm the layer for each repository.
            except (PeerdError, OSError) as error:
                job.fail([position], error)
        return list(planned.values())

    async def _plan_reference(self, job: PullJob, text: str) -> list[_PlannedDownload]:
        match parse_reference(text):
            case FileReference() as file:
                return [await self._plan_file(job, file)]
            case ModelReference() as model:
                return await self._plan_model(job, text, model)
            case image:
                if job.via is Via.ANY:
                    await self._renew_login(image.location)
                return await self._plan_image(job, image)

    def _location(self, file: FileReference) -> FileAtUrl:
        return FileAtUrl(
            file.url, digest_in_url(file.url, registry_hosts=self._registry_hosts), requester=Requester.NODE
        )

    async def _plan_file(self, job: PullJob, file: FileReference) -> _PlannedDownload:
        location = self._location(file)
        # Without a digest, only upstream knows the size, so there is nothing to wait for.
        if job.instruction.from_members and location.digest is not None:
            await self._wait_until_announced(ContentKey.of_digest(location.digest))
        found = await self._access.find(location)
        if found.entry is None:
            raise ContentError(
                f"{location.host} sends neither ETag nor Last-Modified, or no length, for this file, or forbids caching it,"
                " so peerd can serve it but not cache it"
            )
        job.versions.append(content_id(found.content))
        job.parts[job.versions[-1]] = found.content.size
        if found.content.stat.validator is not None:
            version = replace(_resolution_of(found.content), seen_at=found.seen_at, headers=found.content.stat.headers)
            job.names[Name.of_url(file.url)] = version.lasting
            job.names |= await self._access.digest_names(location, version)
        return _PlannedDownload(location, content_id(found.content), found.content.size)

    async def _plan_model(self, job: PullJob, text: str, reference: ModelReference) -> list[_PlannedDownload]:
        tree = parse_target(reference.files)
        selection = job.instruction.selection
        if (hub := self.hubs.get(reference.hub)) is None or tree is None:
            raise ContentUnknown(f"{reference.hub} is not a hub of this node (--hub)")
        if (commit := job.instruction.private_commits.get(text)) is not None:
            principals = job.instruction.grantees.get(text, ())
            files = await _when_announced(partial(hub.copied_files, tree, commit, principals, selection.has))
        else:
            files, commit = await hub.all_files(tree, job.authorization, selection.has)
            if commit is not None:
                job.private_commits[text] = commit
                job.principals[text] = await hub.principals(tree, commit)
        selection.check(reference, len(files))
        found = [(file, (await hub.files.find(file)).content) for file in files]
        pinned = tree.at(files[0].target.revision) if files else tree
        job.versions.append(pinned.revision)
        # Without a file listing, some of a gated model's hub responses are public and others are private.
        for is_private in {commit is not None, *(file.is_private for file in files)}:
            targets = [file.target for file in files if file.is_private == is_private]
            targets += await hub.metadata.pages(pinned, is_private=is_private)
            documents = hub.metadata.documents(pinned, targets, is_private=is_private)
            if not hub.metadata.are_described(pinned, targets, documents, is_private=is_private):
                job.has_all_names = False
            job.parts |= {str(one.digest): one.size or 0 for one in documents.values()}
            job.names |= documents
            if files:
                job.names |= hub.metadata.commit_names(tree, files[0].target, is_private=is_private)
        job.parts |= {content_id(content): content.size for _, content in found}
        return [
            _PlannedDownload(hub.files.location(file), content_id(content), content.size, model=(hub.files, file))
            for file, content in found
        ]

    async def _plan_image(self, job: PullJob, image: ImageReference) -> list[_PlannedDownload]:
        walk = ImageWalk(image, Platform.here())
        for location, _ in walk:
            if job.instruction.from_members and isinstance(location.reference, Digest):
                await self._wait_until_announced(ContentKey.of_digest(location.reference))
            find = self._access.find_manifest if job.via is Via.ANY else self._access.find_manifest_copy
            found = await find(location)
            found.entry.touch(0, found.entry.meta.chunks, self._cache.clock())
            job.done += len(found.data)
            job.parts[str(found.digest)] = len(found.data)
            if location == image.location:
                job.versions.append(str(found.digest))
            walk.read(found.data, found.media_type)
        job.parts |= {str(digest): blob.size for digest, blob in walk.blobs.items()}
        return [
            _PlannedDownload(blob.location, str(digest), blob.size, blob.urls) for digest, blob in walk.blobs.items()
        ]

    # Downloading

    async def _fetch(
        self, job: PullJob, planned: _PlannedDownload, turn: asyncio.Lock, slots: asyncio.Semaphore
    ) -> None:
        async with turn, slots:
            try:
                if planned.urls:
                    await self._fetch_foreign(job, planned)
                elif not (job.instruction.from_members and await self._fetch_from_nodes(job, planned)):
                    await self._fetch_from_anywhere(job, planned)
            except (PeerdError, OSError) as error:
                log.warning("could not download %s: %s", planned.key or planned.location, error)
                job.fail(planned.positions, error)

    async def _find(self, job: PullJob, planned: _PlannedDownload) -> Found:
        if planned.model is not None:
            files, file = planned.model
            return await files.find(file)
        if job.via is not Via.ANY and isinstance(planned.location, BlobInRegistry):
            return await self._access.find_copy(planned.location)
        return await self._access.find(planned.location)

    async def _fetch_from_anywhere(self, job: PullJob, planned: _PlannedDownload) -> None:
        if planned.model is None:
            await self._download(job, planned, await self._find(job, planned))
        else:
            files, file = planned.model
            await files.read(file, partial(self._download, job, planned), job.authorization)

    async def _download(self, job: PullJob, planned: _PlannedDownload, found: Found) -> None:
        await self._read_to_end(job, found)
        await self._check_cached(planned, found)

    async def _fetch_foreign(self, job: PullJob, planned: _PlannedDownload) -> None:
        """Download a foreign layer from the first location that has it, or skip it."""
        errors: list[Exception] = []
        for location in (planned.location, *planned.urls):
            try:
                found = await self._find(job, replace(planned, location=location))
                await self._read_to_end(job, found)
            except PeerdError as error:
                errors.append(error)
            else:
                await self._check_cached(planned, found)
                # A URL may have been read as a plain file, or as another blob. Nothing then shows that it is the layer.
                if found.content.digest != planned.location.digest:
                    job.parts.pop(str(planned.location.digest), None)
                elif isinstance(location, FileAtUrl) and isinstance(planned.location, BlobInRegistry):
                    self._access.share_foreign_layer(planned.location, location, found)
                return
        reason = skipped_layer(planned.location.digest, errors)
        log.warning("skipping the %s", reason)
        job.skip(planned.size, reason)
        job.parts.pop(str(planned.location.digest), None)

    async def _fetch_from_nodes(self, job: PullJob, planned: _PlannedDownload) -> bool:
        """Download a blob from other nodes only. Return False if they send nothing for NODES_TIMEOUT_SECONDS.

        Failed reads are retried until that timeout. In a preheat, many nodes send requests to the few nodes that have
        the blob, so these few nodes are often busy at first. Each node that completes its download can then serve
        others.
        """
        clock = asyncio.get_running_loop().time
        if planned.key is not None:
            await self._wait_until_announced(planned.key)
        # Another node has the whole blob, so each attempt reads all of it, and every error is retried. `ImageCopy` has
        # its own loop, because it follows an unfinished pull range by range.
        cached = -1
        deadline = clock() + NODES_TIMEOUT_SECONDS
        while clock() < deadline:
            found = await self._find(job, planned)
            if planned.key is None:
                await self._wait_until_announced(found.content.key)
            try:
                await self._read_to_end(job, replace(found, content=replace(found.content, location=None)))
            except PeerdError as error:
                log.debug("%s from members: %s", planned.location, error)
                now_cached = found.entry.held_bytes if found.entry is not None else 0
                if now_cached > cached:
                    cached = now_cached
                    deadline = clock() + NODES_TIMEOUT_SECONDS
                await asyncio.sleep(RETRY_SECONDS)
                continue
            await self._check_cached(planned, found)
            return True
        log.warning("other nodes do not send %s; trying all sources", planned.key or planned.location)
        return False

    async def _read_to_end(self, job: PullJob, found: Found) -> None:
        """Read a blob to its end as background work, which makes the reader download, verify and cache it."""
        found = replace(found, content=replace(found.content, is_background=True))
        size = found.content.size
        async with self._access.reading(found, [ByteRange(0, size)] if size else []) as readable:
            with job.reading(readable, size):
                async with aclosing(readable.slices(None)) as slices:
                    if size:
                        async for _ in slices:
                            pass

    async def _check_cached(self, planned: _PlannedDownload, found: Found) -> None:
        # Otherwise a kept copy would take another host's cached blob for the part that this host has only claimed.
        if planned.location.digest and not planned.urls and content_id(found.content) != planned.part:
            raise ContentError(f"{planned.location} is no longer sent as {planned.part}")
        await self._access.at_rest(found)
        if error := self._shortfall(found.content):
            raise error
        planned.cached.append(found.content)

    def _fail_evicted(self, job: PullJob, planned: Sequence[_PlannedDownload]) -> None:
        """Fail the references whose blobs were evicted during the job, because the cache is too small for them all."""
        for one in planned:
            for content in one.cached:
                if error := self._shortfall(content):
                    job.fail(one.positions, error)

    def _shortfall(self, content: Content) -> NotCached | None:
        """Return a NotCached error if the content is not completely in the cache, and otherwise None."""
        verified = self._cache.get(ContentKey.of_digest(content.digest)) if content.digest else None
        own = self._cache.get(content.key)
        entry = (verified or own) if content.key.is_promoted else (own or verified)
        if entry is None or not entry.whole:
            cached = entry.held_bytes if entry is not None else 0
            return NotCached(
                f"only {cached} of {content.size} bytes stayed in the cache, which uses {self._cache.used_bytes} of"
                f" {self._cache.limit}; raise --cache-size, or free space on its disk"
            )
        return None

    async def _wait_until_announced(self, key: ContentKey) -> None:
        """Wait at most ANNOUNCED_WITHIN_SECONDS for another node to advertise that it has the complete content.

        Do not wait if this node has the content already.
        """
        entry = self._cache.get(key)
        if entry is not None and entry.whole:
            return
        deadline = asyncio.get_running_loop().time() + ANNOUNCED_WITHIN_SECONDS
        while not self._is_announced(advertised.whole(key)):
            if asyncio.get_running_loop().time() > deadline:
                log.warning(
                    "no node has announced %s within %.0f s; upstream may be used", key, ANNOUNCED_WITHIN_SECONDS
                )
                return
            await asyncio.sleep(ANNOUNCED_POLL_SECONDS)


def content_id(content: Content) -> str:
    """Return the ID of the content: its digest, or else its content key. `Meta.content_id` has the same value."""
    return str(content.digest or content.key)


def _resolution_of(content: Content) -> Resolution:
    stat = content.stat
    return Resolution(stat.size, None, stat.media_type, stat.validator, stat.last_modified, stat.ranged, stat.encoding)


async def _when_announced(copy: Callable[[], Awaitable[list[HubFile]]]) -> list[HubFile]:
    """Call `copy` and return its result, retrying for a limited time while no node advertises the model yet."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + ANNOUNCED_WITHIN_SECONDS
    while clock() < deadline:
        with suppress(ContentUnknown, Unlisted):
            return await copy()
        await asyncio.sleep(RETRY_SECONDS)
    return await copy()

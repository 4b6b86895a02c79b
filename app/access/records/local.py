"""What this node knows about some content: its stored facts, and those that containerd and the kept copies imply."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from itertools import chain

from app.access.records.peers import Question, Report
from app.access.records.store import FactStore, now_ms
from app.access.repositories import Repositories
from app.access.request import Kept
from app.access.rules.facts import (
    ABOUT_OWN_COPY,
    DOWNLOADER,
    IMPORTER,
    KEPT_AS_PUBLIC,
    PUBLIC,
    SENDER,
    SOME_CREDENTIAL,
    UNDATED,
    Contains,
    Fact,
    Outcome,
    Verdict,
    content_id,
)
from app.cache.advertised import NO_LISTENER, KeyListener
from app.cache.chunk_cache import ChunkCache
from app.containerd.store.inventory import SharedImage
from app.content.digest import Digest
from app.content.key import ContentKey, common_name
from app.content.names import OWN_DOCUMENTS, Name
from app.migrations import unscoped_facts
from app.migrations.unscoped_facts import UNKNOWN_SCOPE

PUBLIC_MS = 30_000
"""For how long after an anonymous client was allowed in a repository other hosts may claim its content."""

Images = Mapping[Name, Sequence[SharedImage]]


@dataclass(eq=False, repr=False)
class LocalFacts:
    """This node's part of what the cluster knows.

    `images` returns the images that containerd has in each repository, and `knows_images` whether containerd has listed
    them. `is_listed` returns whether an option lists a registry. `listener` receives the keys that advertise the facts
    in gossip.
    """

    _cache: ChunkCache
    images: Callable[[], Images]
    _kept: Kept
    _repositories: Repositories
    _: KW_ONLY
    is_listed: Callable[[str], bool]
    knows_images: Callable[[], bool] = lambda: True
    listener: KeyListener = NO_LISTENER

    def __post_init__(self) -> None:
        self.host_id = self._repositories.host_id
        self._indexed: Images = {}
        self._by_blob: Mapping[Digest, Sequence[tuple[Name, SharedImage]]] = {}
        self.store = FactStore(self._cache, self._in_use, listener=self.listener)

    def images_with(self, digest: Digest) -> Sequence[tuple[Name, SharedImage]]:
        """Return containerd's images that list a blob or manifest, each with its repository."""
        if (images := self.images()) is not self._indexed:
            by_blob = defaultdict(list)
            for scope, image in ((scope, image) for scope, some in images.items() for image in some):
                for one in image.blobs | image.absent:
                    by_blob[one].append((scope, image))
            self._indexed, self._by_blob = images, by_blob
        return self._by_blob.get(digest, ())

    def report(self, question: Question, *, is_for_peer: bool = False, public_ms: int = PUBLIC_MS) -> Report:
        """Return this node's response to a question. `public_ms` replaces `PUBLIC_MS`."""
        scope, key = question.scope, question.key
        content = content_id(key)
        digest = Digest.parse(common_name(key.text)) if key.names_digest else None
        images = [] if digest is None else [image for name, image in self.images_with(digest) if name == scope]
        if question.is_for_outage:
            self._place_unscoped(question, images)
        known = self.store.of(scope)
        if question.is_for_outage:
            facts = [*known.all_verdicts(), *known.about(content)]
        else:
            facts = [*known.verdicts(PUBLIC), *(one for one in known.about(content) if one.principal in (PUBLIC, None))]
        facts = list(filter(known.is_for_peers, facts)) if is_for_peer else facts
        if is_kept := self._kept.keeps(key, scope):
            facts.append(Contains(content, SOME_CREDENTIAL, UNDATED))
        if is_kept and self._kept.keeps_as_public(key, scope):
            facts.append(Contains(content, KEPT_AS_PUBLIC, UNDATED))
        if digest is None:
            return Report(tuple(facts), is_kept)
        facts += self._implied(question)
        in_containerd = any(digest in image.blobs for _, image in self.images_with(digest))
        is_here = in_containerd or self._cache.get(ContentKey.of_digest(digest)) is not None
        is_own = is_kept or known.shown(content, SENDER) is not None
        is_own = is_own or any(self._is_import(scope, image) and digest in image.blobs for image in images)
        return Report(
            tuple(facts),
            is_kept,
            has_copy=is_here or self._cache.get(ContentKey.apart(digest, question.host)) is not None,
            is_vouched=is_here and (is_own or self.vouches(digest, question.host, public_ms)),
        )

    def store_download_proof(self, question: Question) -> bool:
        """Return whether containerd's labels prove that a repository contains a digest, and store that proof.

        The labels themselves stop proving it as soon as this node uses the blob for another repository.
        """
        proofs = [one for one in self._implied(question) if one.shown_to != IMPORTER]
        self.store.add(question.scope, proofs)
        return bool(proofs)

    def _implied(self, question: Question) -> Iterator[Contains]:
        """Yield the facts about a blob or manifest that follow from containerd's images of the repository."""
        scope, digest, content = question.scope, Digest.parse(common_name(question.key.text)), content_id(question.key)
        images = [image for name, image in self.images_with(digest) if name == scope and digest in image.blobs]
        if any(self._is_import(scope, image) for image in images):
            yield Contains(content, IMPORTER, UNDATED)
        images = [image for image in images if digest in image.from_repository]
        # The node may have written the blob into containerd for another repository. A pull labels it without a
        # download.
        others = (self.store.of(other).about(content) for other in self.store.scopes_with(content) if other != scope)
        if not images or any(map(_may_be_download, chain.from_iterable(others))):
            return
        for image in images:
            is_public = self.store.of(scope).shown(content_id(ContentKey.of_digest(image.root)), PUBLIC) is not None
            yield Contains(content, PUBLIC if is_public else SOME_CREDENTIAL, UNDATED)

    def _is_import(self, scope: Name, image: SharedImage) -> bool:
        """Return whether an image was imported, on this node or on the node from which this one has pulled it."""
        root = content_id(ContentKey.of_digest(image.root))
        return image.is_imported or self.store.of(scope).shown(root, IMPORTER) is not None

    def vouches(self, digest: Digest, host: str, public_ms: int = PUBLIC_MS) -> bool:
        """Return whether this node has a copy of a digest from `host`, or from the host of a public scope with it."""
        key = ContentKey.of_digest(digest)
        content, asked = content_id(key), self.host_id(host)
        entry = self._cache.get(key)
        # peerd's own documents, such as a hub's metadata, are stored by digest too, but no host serves them as content.
        is_cached = entry is not None and entry.owned and not (entry.meta.media_type or "").startswith(OWN_DOCUMENTS)
        sources = {self.host_id(entry.meta.source)} if entry is not None and is_cached else set()
        if asked in sources:
            return True
        claims = [
            (known, fact)
            for known in map(self.store.of, self.store.scopes_with(content))
            for fact in known.about(content)
            if isinstance(fact, Contains)
        ]
        downloads = {fact.host: fact.date for _, fact in claims if fact.shown_to == DOWNLOADER}
        sources |= self._sources_in_containerd(digest, downloads)
        since = now_ms() - public_ms
        public = {fact.host for known, fact in claims if fact.shown_to == PUBLIC and known.is_public_since(since)}
        return asked in sources or not public.isdisjoint(sources)

    def _sources_in_containerd(self, digest: Digest, downloads: Mapping[str, int]) -> set[str]:
        """Return the hosts from which containerd has a blob. `downloads` has the dates of its `DOWNLOADER` facts.

        A pull labels a blob that containerd already has, so labels count only if this node knows no better.
        """
        held = [image for _, image in self.images_with(digest) if digest in image.blobs]
        if downloads:
            pulled = {self.host_id(image.location.registry) for image in held} & downloads.keys()
            return {max(pulled, key=downloads.__getitem__)} if pulled else set()
        # A blob that is older than its image may have got its label without a download. But it is usually the base
        # layer of an earlier version, so the label counts unless any client could be running the host.
        return {
            self.host_id(image.location.registry)
            for image in held
            if digest in (image.labelled if self.is_listed(image.location.registry) else image.from_host)
        }

    def note_use(self, question: Question, *, is_here: bool, is_vouched: bool) -> None:
        """Record that a request is served from the cluster's copy of a blob, of which this node may have all."""
        content, what = content_id(question.key), SENDER if is_here else DOWNLOADER
        if (is_vouched or not is_here) and self.store.of(question.scope).shown(content, what) is None:
            self.store.add(question.scope, [Contains(content, what, now_ms(), host=self.host_id(question.host))])

    def _place_unscoped(self, question: Question, images: Sequence[SharedImage]) -> None:
        """Add to a scope the migrated facts that turn out to be about it (`app.migrations.unscoped_facts`)."""
        scope, unscoped = question.scope, self.store.of(UNKNOWN_SCOPE)
        if not unscoped:
            return
        self.place(scope, [one.principal for one in self.store.of(scope).all_verdicts()], question.key)
        if any(not one.is_grant for one in self.store.of(scope).about(content_id(question.key))):
            return
        roots = (content_id(ContentKey.of_digest(image.root)) for image in images)
        is_listed = any(unscoped.shown(root, PUBLIC) for root in roots)
        viewers = unscoped_facts.viewers(scope, question.key, question.host, self._cache, is_listed=is_listed)
        for fact in unscoped.about(content_id(question.key)):
            if isinstance(fact, Contains) and (viewer := viewers.get(fact.shown_to)):
                allowed = [Verdict(PUBLIC, Outcome.ALLOWED, UNDATED)] if viewer == PUBLIC else []
                self.store.add(scope, [*allowed, replace(fact, shown_to=viewer)])

    def place(self, scope: Name, principals: Iterable[str], key: ContentKey) -> list[Fact]:
        """Add to a scope the migrated facts about some principals and `key`, whose scope was not known.

        Return the new facts.
        """
        unscoped, content = self.store.of(UNKNOWN_SCOPE), content_id(key)
        found: list[Fact] = []
        for principal in {PUBLIC, *principals} if unscoped else ():
            verdicts = unscoped.verdicts(name := unscoped_facts.former_name(scope, principal))
            found += [replace(one, principal=principal) for one in verdicts]
            found += [one for one in unscoped.about(content) if one.principal == name]
            for mark, outcome in unscoped_facts.refusals(name, key.text).items():
                found += [
                    Verdict(principal, Outcome(outcome), one.date, "", content) for one in unscoped.verdicts(mark)
                ]
            self.store.remove(UNKNOWN_SCOPE, [one for one in verdicts if one.is_grant])  # Or it could outlast a denial.
        return self.store.add(scope, found)

    def _in_use(self) -> tuple[set[Name], set[str]] | None:
        if not (self.knows_images() and self._kept.is_known()):
            return None
        images = self.images()
        digests = {digest for some in images.values() for image in some for digest in image.blobs | image.absent}
        digests.update(filter(None, (entry.meta.digest for entry in self._cache)))
        keys = [*(entry.meta.key for entry in self._cache), *map(ContentKey.of_digest, digests)]
        return {*images, *self._kept.scopes()}, set(map(content_id, keys))


def _may_be_download(fact: Fact) -> bool:
    """Return whether a fact may stand for a download by this node. An undated fact does not say."""
    return isinstance(fact, Contains) and (fact.shown_to in ABOUT_OWN_COPY or fact.date == UNDATED)

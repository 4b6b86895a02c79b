"""Turns the four stores of 0.8.0 that say who may read what into one file of facts.

    v2/consent/<aa>/<id>.json   a record for each content and scope, whose `grants` has principals and marks as keys
    v2/refused/*/<mark>         an empty file for each denial
    v2/access/<line>            an empty file for each line of a kept scope's access list
    v2/kept.json                the `records` of each kept copy

The old stores are deleted once the facts are on the disk. On a full disk, 0.9.0 has appended `-unmigrated-<random>` to
the names of the folders instead, so those are read too.

The records have no dates, and some of their confirmations may be forged. Their facts are therefore undated: they count
only in an outage, any denial overrides them, and the registry is asked at the next request.

Facts whose scope cannot be found are left to `unscoped_facts`.
"""

import hashlib
import json
import re
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from app.cache.layout import DATA_FILE, META_FILE, Layout
from app.content.key import ContentKey, common_name
from app.content.manifest_document import DOCUMENT_SIZE_MAX
from app.content.names import Name
from app.content.reference import ImageReference
from app.migrations.documents import Document, Documents
from app.migrations.kept_copies import ReadGoals
from app.migrations.unscoped_facts import PUBLIC, UNKNOWN_HOST, UNKNOWN_SCOPE, anonymous_in, refusals, with_scope

_STORES = ("consent", "access", "refused")
_PRINCIPAL = re.compile(r"[0-9a-f]{32}")
_LINE = re.compile(r"([0-9a-f]{64})\.([a-z-]+)\.([0-9a-f]{32})\.([0-9]{1,15})")
_DIGEST = re.compile(rb'"digest"\s*:\s*"(sha(?:256|512):[0-9a-f]{64,128})"')
_UNKNOWN = UNKNOWN_SCOPE.identity

_AGE_MARK = "cached before 0.2.0"
"""The releases up to 0.8.0 set this mark on every file of a cache that had neither `v2/consent` nor `v2/labels.json`.

A cache of 0.1 looks like that, but so does one whose records an operator has deleted. So the mark is not migrated, and
neither is the "open in" that rests on it. Such a file is served in an outage once upstream has authorized a request.
"""

_OUTCOMES = {"accepted": "member", "one-pull": "member", "holder": "vouched", "cleared": "allowed", "refused": "denied"}
_SHOWN_TO = {"confirmed in ": "credential", "node-": "credential", "copied in ": "sent", "open in ": "import"}


def convert(layout: Layout, documents: Documents, read_goals: ReadGoals) -> None:
    """Write the facts, and then delete the old stores."""
    base = layout.kept.parent
    # The denials come last, because no grant may outlast its denial.
    folders = [folder for name in _STORES for folder in base.glob(f"{name}*")]
    copies = documents.read(layout.kept)
    of_copies = [copy.pop("records") for copy in copies.values() if "records" in copy]
    if not (of_copies or folders):
        return
    with documents.attempt():
        old = _OldStores(layout, documents, of_copies, _images(layout, documents, copies, read_goals))
        documents.create_lines(layout.facts, old.lines())
        if of_copies:
            documents.replace(layout.kept, copies)
        if documents.unsaved.keys().isdisjoint({layout.facts, layout.kept}):
            for folder in folders:
                layout.discard(folder)


def _images(layout: Layout, documents: Documents, copies: Document, read_goals: ReadGoals) -> set[tuple[str, str]]:
    """Return the scope and the digest of each image that is known by name."""
    labels = documents.read(layout.labels).get("labels", [])
    named = [(re.sub(r"(@.*|:[^/]*)$", "", one["name"]), one["content"]) for one in labels if one["kind"] == "image"]
    for goal in read_goals() if copies else ():
        if isinstance(image := goal.reference, ImageReference) and goal.id in copies:
            repository = f"{image.registry.lower().removesuffix(':443')}/{image.repository}"
            named += [(repository, part) for part in copies[goal.id]["parts"]]
    return {(Name.of_scope(repository).identity, digest) for repository, digest in named}


class _OldStores:
    """The contents of the four stores. `images` has the scopes and digests that are known by name."""

    def __init__(
        self, layout: Layout, documents: Documents, of_copies: Iterable[Document], images: set[tuple[str, str]]
    ) -> None:
        base = layout.kept.parent
        self._layout = layout
        self._documents = documents
        self._images = images
        self._facts: dict[str, None] = {}
        self._records = [(path.stem, documents.read(path)) for path in base.glob("consent*/??/*.json")]
        self._records += [pair for records in of_copies for pair in records.items()]
        self._marks = dict(sorted((path.name, int(path.stat().st_mtime * 1000)) for path in base.glob("refused*/*/*")))
        self._lines = [line.groups() for path in base.glob("access*/*") if (line := _LINE.fullmatch(path.name))]
        # A scope is a hash like any other. But only scopes have lists, and only their IDs appear in marks.
        identities = {identity for identity, _ in self._records} | {scope for scope, *_ in (*self._lines, *images)}
        self._by_prefix = {identity[:32]: identity for identity in identities}
        self._scopes_of: defaultdict[str, set[str]] = defaultdict(set)
        self._users: dict[str, str] = {}
        self._public: set[str] = set()
        # An entry's folder has the name of its record, unless its key includes a host.
        self._folders = {folder.name: folder for folder in layout.contents()}
        self._cached = self._folders.keys() | {_long_hash(key) for key in self._keys(self._folders.keys() - identities)}

    def lines(self) -> list[str]:
        """Return the lines of the new file."""
        self._find_scopes()
        self._convert_public_images()
        self._convert_scopes()
        self._convert_lists()
        for identity, record in self._records:
            if not self._is_of_scope(identity, record):
                self._convert_content(identity[:32], record)
        self._convert_denials()
        return [f"{text}~{zlib.crc32(text.encode()):08x}" for text in self._facts]

    def _keys(self, folders: Iterable[str]) -> set[str]:
        metas = (self._documents.read(self._folders[name] / META_FILE) for name in folders)
        return {common_name(meta.get("key", "")) for meta in metas}

    def _is_of_scope(self, identity: str, record: Document) -> bool:
        """Return whether a record may be about a scope. The records do not say what they are about.

        The record of an evicted file looks like that of its URL. Taking it for a scope does no harm, because a
        principal is a hash of its real scope, and so matches no request in another one.
        """
        grants = record.get("grants", {}).items()
        node = f"node-{identity[:32]}"
        is_plain = all(size is None and (key == node or _PRINCIPAL.fullmatch(key)) for key, size in grants)
        return is_plain and identity not in self._cached

    def _add(self, scope: str, **fields: object) -> None:
        self._facts[json.dumps([scope, {"date": 0} | fields], separators=(",", ":"))] = None

    def _add_verdict(self, scope: str, principal: str, outcome: str, **fields: object) -> None:
        self._add(scope, principal=principal, outcome=outcome, user=self._users.get(principal, ""), **fields)

    def _find_scopes(self) -> None:
        for scope in self._by_prefix.values():
            self._scopes_of[anonymous_in(Name(scope))].add(scope)
        for _, record in self._records:
            self._users |= record.get("users", {})

    def _convert_scopes(self) -> None:
        for scope, record in self._records:
            if not self._is_of_scope(scope, record):
                continue
            for key in record.get("grants", {}):
                self._scopes_of[key].add(scope)
                self._add_verdict(scope, _principal(key, scope), "member")
            if record.get("is_refused") or (record.get("wants_password") and scope not in self._public):
                date = self._marks.get(f"closed-{scope[:32]}", 0)
                self._add_verdict(scope, PUBLIC, "denied", date=date, wants_password=bool(record.get("wants_password")))

    def _convert_lists(self) -> None:
        users = {(scope, text[4:]): text[:4] for scope, kind, text, _ in self._lines if kind == "user"}
        listed = {(scope, key) for scope, kind, key, _ in self._lines if kind in _OUTCOMES}
        of_holders = {(scope, key) for scope, kind, key, _ in self._lines if kind == "holder"}
        for scope, kind, key, date in self._lines:
            if kind in _OUTCOMES:
                self._scopes_of[key].add(scope)
                self._users.setdefault(key, "pull" if kind == "one-pull" else users.get((scope, key[4:]), ""))
                # A holder's password has its access again once its denial is cleared.
                outcome = "member" if kind == "cleared" and (scope, key) in of_holders else _OUTCOMES[kind]
                self._add_verdict(scope, _principal(key, scope), outcome, date=int(date))
        pods = {(scope, text) for scope, kind, text, _ in self._lines if kind == "pod"}
        with_pods = {scope for scope, _ in pods}
        for scope, key in (one for one in sorted(listed) if one[0] in with_pods):
            for identity, _ in self._records:
                if (scope, _hash(f"{key} {identity}")) in pods:
                    self._add(scope, content=identity[:32], shown_to=key, to_pod=True)

    def _convert_content(self, content: str, record: Document) -> None:
        grants = record.get("grants", {})
        for key, size in grants.items():
            kind, prefix = key[:-32], key[-32:]
            if key == "public":
                self._add(_UNKNOWN, content=content, shown_to=PUBLIC, size=size)
            elif kind in ("", "pod-") and _PRINCIPAL.fullmatch(prefix):
                for scope in self._scopes_of.get(prefix) or [_UNKNOWN]:
                    self._convert_grant(scope, _principal(prefix, scope), content, size, to_pod=bool(kind))
            elif kind in _SHOWN_TO and not (kind == "open in " and _AGE_MARK in grants):
                scope = self._by_prefix.get(prefix, _UNKNOWN)
                if kind == "node-":
                    self._add_verdict(scope, key if scope == _UNKNOWN else "node", "member")
                shown_to = with_scope(_SHOWN_TO[kind], prefix) if scope == _UNKNOWN else _SHOWN_TO[kind]
                self._add(scope, content=content, shown_to=shown_to, size=size, host=UNKNOWN_HOST)

    def _convert_grant(self, scope: str, principal: str, content: str, size: int | None, *, to_pod: bool) -> None:
        self._add(scope, content=content, shown_to=principal, size=size, to_pod=to_pod)
        if not to_pod:
            self._add_verdict(scope, principal, "allowed")
            if (
                size is not None and principal != PUBLIC and scope != _UNKNOWN
            ):  # Only the grants for a digest have a size.
                self._add(scope, content=content, shown_to="credential", size=size, host=UNKNOWN_HOST)

    def _convert_public_images(self) -> None:
        """Let public content count for the repositories whose cached public manifests list it.

        An image is known by its name, or by its manifest's grant for the anonymous requests in one repository.
        """
        public = {identity: one["grants"] for identity, one in self._records if "public" in one.get("grants", {})}
        pending = [(anonymous_in(Name(scope)), digest) for scope, digest in self._images]
        for identity in public.keys() & self._folders.keys():
            for key in filter(_PRINCIPAL.fullmatch, public[identity]):
                pending += [(key, digest) for digest in self._listed_in(self._folders[identity])]
        seen = set(pending)
        while pending:
            key, digest = pending.pop()
            if (grants := public.get(_long_hash(digest))) is None:
                continue
            for scope in self._scopes_of.get(key) or [_UNKNOWN]:
                self._public.add(scope)
                self._add_verdict(scope, principal := _principal(key, scope), "allowed")
                host = "" if scope == _UNKNOWN else UNKNOWN_HOST
                self._add(scope, content=_hash(digest), shown_to=principal, size=grants["public"], host=host)
            listed = {(key, one) for one in self._listed_in(self._layout.content(ContentKey(digest)))} - seen
            seen |= listed
            pending += listed

    def _listed_in(self, folder: Path) -> Iterator[str]:
        if self._documents.read(folder / META_FILE).get("kind") == "manifest":
            with suppress(OSError), (folder / DATA_FILE).open("rb") as file:
                yield from (one.decode() for one in _DIGEST.findall(file.read(DOCUMENT_SIZE_MAX)))

    def _convert_denials(self) -> None:
        unexplained = {}
        for mark, date in self._marks.items():
            kind, key = mark[:-32], mark[-32:]
            is_hidden = kind.startswith("hidden-")
            if kind in ("", "hidden-"):
                principal, scopes = key, self._scopes_of.get(key, set())
            else:
                principal = PUBLIC if kind == "closed-" else "node"
                scopes = {self._by_prefix[key]} if key in self._by_prefix else set()
            for scope in scopes:
                self._add_verdict(scope, principal, "hidden" if is_hidden else "denied", date=date)
            if not scopes:
                unexplained[mark] = date
        if unexplained:
            self._convert_single_denials(unexplained)
        for mark, date in unexplained.items():
            name = mark.removeprefix("hidden-")
            self._add_verdict(_UNKNOWN, name, "denied" if name == mark else "hidden", date=date)

    def _convert_single_denials(self, marks: dict[str, int]) -> None:
        """Convert and remove the marks that deny one content. They are hashes of a principal and a content key."""
        keys_in, scopes_with = defaultdict(set), defaultdict(set)
        for key, scopes in self._scopes_of.items():
            for scope in scopes:
                keys_in[scope].add(key)
        for scope, fact in map(json.loads, self._facts):
            if fact.get("shown_to") != PUBLIC:
                scopes_with[fact.get("content")].add(scope)
        private = (name for name in self._folders if name[:32] in scopes_with or name[:32] not in self._by_prefix)
        for text in self._keys(private) | {digest for _, digest in self._images}:
            for scope in scopes_with[content := _hash(text)]:
                for key in keys_in[scope]:
                    for mark, outcome in refusals(key, text).items():
                        if (date := marks.pop(mark, None)) is not None:
                            self._add_verdict(scope, _principal(key, scope), outcome, date=date, content=content)


def _principal(key: str, scope: str) -> str:
    if key.startswith("node-"):
        return "node"
    return PUBLIC if key == anonymous_in(Name(scope)) else key


def _long_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _hash(text: str) -> str:
    return _long_hash(text)[:32]

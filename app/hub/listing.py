"""The listing of a repository, which has all files of one commit, and the responses that can be built from it.

Nodes store and exchange a listing as one JSON array, with the entries of all pages of the hub's `tree?recursive=true`.
This module does no I/O.
"""

import hashlib
import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import parse_qs, unquote, urlencode

from app.content.digest import Digest
from app.content.json_text import parsed
from app.content.login_pages import Seen
from app.hub.response import HubResponse
from app.hub.target import Target

if TYPE_CHECKING:
    from hashlib import _Hash


ENTRIES_MAX = 5000
LISTING_BYTES_MAX = 4 << 20
"""peerd does not store a repository's file list if it has more than ENTRIES_MAX entries or LISTING_BYTES_MAX bytes of
JSON. It asks the hub about each requested file instead. The hub sends 1000 entries per page, so a longer list would
delay a client's first request by many pages."""

_CONFIG = "config.json"
_PREFERRED_BYTES_MAX = 1 << 20
_PAGE_ENTRIES = 1000
_SIZES = range(10**18)
_CURSOR = re.compile(r"peerd-([0-9]{1,9})")
_LIMIT = re.compile(r"[1-9][0-9]{0,8}")
_SHA256 = re.compile(r"[0-9a-f]{64}")
_ID = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_CARD = re.compile(
    r"(?:^|/)(?:\.|readme|licen[cs]e|notice|use_policy)[^/]*$|\.(?:md|png|jpe?g|gif|svg|webp)$", re.IGNORECASE
)


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A file in the hub's list of a commit's files.

    Attributes:
        size: the file's size in bytes.
        etag: the SHA-256 of a large (Git LFS) file, or Git's hash of a small file. None if the hub lists neither.
        digest: the SHA-256 of a large file. None for a small file, whose SHA-256 the hub does not list.
    """

    path: str
    size: int
    etag: str | None
    digest: Digest | None

    @classmethod
    def of(cls, entry: Mapping[str, Any]) -> Self:
        """Parse an entry of the hub's file list. Raises ValueError if it lacks a valid path or size."""
        match entry:
            case {"path": str(path), "size": int(size), "lfs": {"oid": str(oid)}} if size in _SIZES:
                digest = Digest("sha256", oid) if _SHA256.fullmatch(oid) else None
                return cls(path, size, oid if digest else None, digest)
            case {"path": str(path), "size": int(size)} if size in _SIZES:
                oid = str(entry.get("oid"))
                return cls(path, size, oid if _ID.fullmatch(oid) else None, None)
        raise ValueError("a file has no path or no size")

    def contradicts(self, response: HubResponse) -> bool:
        """Return whether a successful response about this file reports a different size than the file list.

        That can happen if a node that lacked the file list has mistaken a login page for the file.
        """
        return self.etag is not None and response.status == 200 and response.size not in (None, self.size)

    def seen(self, git_hash: str, start: bytes) -> Seen:
        """Compare a download's hash with this file's hash. The caller has already checked the download's size.

        `git_hash` is the download's Git hash, and `start` has its first bytes. There are two results:

        * If the hashes are equal, `is_expected` is True.
        * If they differ, the download may still be right, because some mirrors list IDs that are not Git hashes. The
          result then contains only `start`, so that the caller can check for a login page.
        """
        return Seen(is_expected=True) if git_hash == self.etag else Seen(start=start)

    def git_hash(self) -> _Hash:
        """Return a hash object that computes Git's hash of this file, once it is updated with the file's bytes."""
        return hashlib.sha1(b"blob %d\0" % self.size, usedforsecurity=False)


class FileListing:
    """The files and directories of a commit, by path. Raises ValueError if `entries` is not a hub's file list."""

    def __init__(self, entries: object) -> None:
        if not isinstance(entries, list) or not all(map(_is_entry, entries)):
            raise ValueError("not a list of files")
        self._entries: dict[str, dict[str, Any]] = {entry["path"]: entry for entry in entries}
        self.files = {path: ListedFile.of(entry) for path, entry in self._entries.items() if entry["type"] == "file"}

    def to_bytes(self) -> bytes:
        """Return the JSON that nodes store and exchange. The same entries in the same order give the same bytes."""
        return json.dumps(list(self._entries.values()), sort_keys=True, separators=(",", ":")).encode()

    def __add__(self, page: FileListing) -> FileListing:
        return FileListing([*self._entries.values(), *page._entries.values()])

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def is_recursive(self) -> bool:
        """Whether the entries within all directories are listed. A mirror may have ignored the option `recursive`.

        Git has no empty directories, so a directory that looks empty shows that the list is incomplete.
        """
        parents = {path.rpartition("/")[0] for path in self._entries}
        return all(path in parents for path, entry in self._entries.items() if entry["type"] == "directory")

    @property
    def sample(self) -> ListedFile | None:
        """The file that is requested to test whether a client may read this repository.

        Files such as a README are skipped, because even a gated repository may give them to all clients. The sample
        should be small, because a mirror may fetch the whole file before it responds. A small configuration file is
        preferred, because `likely_sample` can name it before the list has arrived. Otherwise the smallest file is
        chosen. None if the repository has only files such as a README.
        """
        if (path := _configuration(self.files)) is not None and self.files[path].size <= _PREFERRED_BYTES_MAX:
            return self.files[path]
        files = (file for file in self.files.values() if not is_card(file.path))
        return min(files, key=lambda file: file.size, default=None)

    def tree(self, target: Target) -> HubResponse:
        """Return the response to a `tree` request: one page of the entries in a directory.

        The revision of `target` must be the commit.
        """
        options = target.options
        directory = target.path.strip("/")
        prefix = f"{directory}/" if directory else ""
        entries = [entry for path, entry in self._entries.items() if path.startswith(prefix)]
        if directory and not entries:
            return HubResponse.of_missing(target.revision)
        if not is_set(options, "recursive"):
            entries = [entry for entry in entries if "/" not in entry["path"].removeprefix(prefix)]
        cursor = _CURSOR.fullmatch(options.get("cursor", ""))
        limit = _LIMIT.fullmatch(options.get("limit", ""))
        start = int(cursor[1]) if cursor else 0
        stop = start + min(int(limit[0]) if limit else _PAGE_ENTRIES, _PAGE_ENTRIES)
        following = f"{str(target).partition('?')[0]}?{urlencode({**options, 'cursor': f'peerd-{stop}'})}"
        return HubResponse.of_json(entries[start:stop], following if stop < len(entries) else None)

    def paths_info(self, paths: Iterable[str]) -> HubResponse:
        """Return the response to a `paths-info` request, with an entry for each requested path that exists."""
        wanted = dict.fromkeys(path.strip("/") for path in paths)
        return HubResponse.of_json([self._entries[path] for path in wanted if path in self._entries])

    def description(self, target: Target, known: Mapping[str, Any]) -> HubResponse:
        """Return the page that describes the repository at the commit in `target`.

        The commit comes from `target`, and the files from this listing. The other fields come from `known`, the last
        description that the hub has sent. `known` is empty if no description is stored.
        """
        has_blobs = is_set(target.options, "blobs")
        siblings = [{"rfilename": path, **(_blob(self._entries[path]) if has_blobs else {})} for path in self.files]
        name = unquote(target.repository.split("/", 2)[2])
        return HubResponse.of_json({"id": name, **known, "sha": target.revision, "siblings": siblings})


def may_be_html(path: str) -> bool:
    """Return whether a file with this name may begin with HTML tags, as many model cards in Markdown do."""
    return path.lower().endswith((".html", ".htm", ".md"))


def is_card(path: str) -> bool:
    """Return whether this is a file such as a README, which the hub may give to everyone even in a gated model."""
    return _CARD.search(path) is not None


def likely_sample(tree: Target, description: Mapping[str, Any]) -> str | None:
    """Return the path that will probably be the `sample` of a model's file list, or None if there is no good guess.

    `description` is the page that describes the model, which has the paths of its files but not their sizes. It is
    empty if the page is not at hand. Other repositories get no guess, because a data set's JSON files are often large.
    """
    if not tree.repository.startswith("api/models/"):
        return None
    if "siblings" not in description:
        return _CONFIG
    return _configuration([str(one.get("rfilename")) for one in _objects(description, "siblings")])


def has_foreign_cursor(target: Target) -> bool:
    """Return whether the request has a pagination cursor from the hub. peerd understands only its own cursors."""
    return "cursor" in target.options and not _CURSOR.fullmatch(target.options["cursor"])


def refs_with(known: Mapping[str, Any], branch: str, commit: str) -> HubResponse:
    """Return the hub's page of branches and tags, `known`, changed so that `branch` points to `commit`."""
    others = [one for one in _objects(known, "branches") if one.get("name") != branch]
    branches = [{"name": branch, "ref": f"refs/heads/{branch}", "targetCommit": commit}, *others]
    return HubResponse.of_json({"tags": [], "converts": [], "pullRequests": [], **known, "branches": branches})


def commit_in(refs: Mapping[str, Any], revision: str) -> str | None:
    """Return the commit of a branch or tag in the hub's `refs` page, or None if the page does not have it."""
    for one in (one for kind in ("branches", "tags", "converts") for one in _objects(refs, kind)):
        if revision in (one.get("name"), one.get("ref")) and _ID.fullmatch(commit := str(one.get("targetCommit"))):
            return commit
    return None


def asked_paths(content: bytes) -> tuple[Sequence[str], bool] | None:
    """Parse the body of a `paths-info` request into its paths and its `expand` flag. Return None if it is invalid."""
    try:
        fields = parsed(content) if content.lstrip().startswith(b"{") else parse_qs(content.decode())
    except ValueError:
        return None
    paths = [fields["paths"]] if isinstance(fields.get("paths"), str) else fields.get("paths")
    if not isinstance(paths, list) or not all(isinstance(path, str) for path in paths):
        return None
    return paths, fields.get("expand") in (True, ["true"], ["True"], ["1"])


def is_set(options: Mapping[str, str], name: str) -> bool:
    """Return whether an option of a query is true. Clients write `true`, `True` or `1`."""
    return options.get(name, "").lower() in ("true", "1")


def _is_entry(entry: object) -> bool:
    return isinstance(entry, dict) and isinstance(entry.get("path"), str) and isinstance(entry.get("type"), str)


def _configuration(paths: Collection[str]) -> str | None:
    """Return `config.json`, or else the first JSON file of the top directory, such as `model_index.json`, or None."""
    if _CONFIG in paths:
        return _CONFIG
    return min(
        (path for path in paths if path.endswith(".json") and "/" not in path and not is_card(path)), default=None
    )


def _objects(page: Mapping[str, Any], name: str) -> list[dict[str, Any]]:
    listed = page.get(name)
    return [one for one in listed if isinstance(one, dict)] if isinstance(listed, list) else []


def _blob(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that a repository's description has for a file if the option `blobs` is set."""
    blob = {"blobId": entry.get("oid"), "size": entry["size"]}
    if isinstance(lfs := entry.get("lfs"), dict):
        blob["lfs"] = {"sha256": lfs.get("oid"), "size": entry["size"], "pointerSize": lfs.get("pointerSize")}
    return blob

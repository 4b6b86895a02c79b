"""Simulates the Hugging Face Hub, with repositories in memory.

Like the real hub, it redirects `HEAD` and `GET` of a small file within the hub, and those of a large file to a storage
server with a signed URL. Lists have several pages, and responses offer Xet storage. Except for its README, a gated
repository answers 401 without a token, and 403 to an unknown token. Its description and its lists are public, with the
hashes of large files masked.
"""

import hashlib
import json
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import PurePosixPath
from typing import Any
from urllib.parse import parse_qs, parse_qsl, unquote, urlencode, urlsplit

from tests.support.http_server import Handler, Server

LARGE_BYTES = 100_000
"""Files of at least this size are on the storage server."""

PAGE_FILES = 3
"""Files on each page of a list."""


@dataclass
class Repository:
    """One repository: files by path at each commit, and branches.

    Attributes:
        tokens: the tokens with which it can be read; None for a public repository.
        hides_files: whether clients without access get 404 for its files, but can read its description. Some servers
            other than the Hugging Face Hub do this.
        is_private: whether clients without access get nothing of it.
        public: the files that need no token, in addition to the README.
    """

    name: str
    tokens: frozenset[str] | None = None
    hides_files: bool = False
    is_private: bool = False
    public: tuple[str, ...] = ()
    commits: dict[str, Mapping[str, bytes]] = field(default_factory=dict)
    branches: dict[str, str] = field(default_factory=dict)

    def push(self, files: Mapping[str, bytes]) -> str:
        """Add a commit to `main`. Returns its hash."""
        parent = self.branches.get("main", "")
        content = "".join(f"{path}{_git_id(data)}" for path, data in sorted(files.items()))
        commit = hashlib.sha1(f"{self.name}{parent}{content}".encode()).hexdigest()
        self.commits[commit], self.branches["main"] = files, commit
        return commit


class Hub:
    """A running hub.

    Attributes:
        requests: method, target and token of each request.
        sent: how many bytes of each large file were sent, by SHA-256.
        failing: the status of all responses, if set.
        is_limiting: whether the hub answers 429 to requests without a token.
        interrupted: paths of small files for which `HEAD` returns no size, and `GET` fails.
        claimed_sizes: wrong sizes that `HEAD` and lists return for large files, by path.
        pages: bodies that replace those of the API, by path.
        is_mirror: whether it sends large files itself, with the ETag of the storage, which is not their SHA-256.
        has_lists: whether it has `tree`.
        candidates_xet: whether it does. It has no such storage, so clients that ask it directly need False.
        page_files: entries on each page of a list.
        fetch_seconds: how long after the first request for a large file a mirror has it, and which method waits for
            that.
        before: called with the target and the token of each request. It may wait, or return a status for the response.
    """

    def __init__(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self.repositories: dict[str, Repository] = {}
        self.requests: list[tuple[str, str, str | None]] = []
        self.sent: Counter[str] = Counter()
        self.failing: int | None = None
        self.is_limiting = False
        self.interrupted: set[str] = set()
        self.claimed_sizes: dict[str, int] = {}
        self.pages: dict[str, bytes] = {}
        self.is_mirror = False
        self.has_lists = True
        self.candidates_xet = True
        self.page_files = PAGE_FILES
        self.fetch_seconds: dict[str, float] = {}
        self.fetched_at: dict[str, float] = {}
        self.before: Callable[[str, str | None], int | None] = lambda _target, _token: None
        self.address = host, port
        self.start()

    @property
    def url(self) -> str:
        return f"http://{self.address[0]}:{self.address[1]}"

    def repository(self, name: str, **attributes: Any) -> Repository:
        """Create a repository. `name` begins with its type, except for models."""
        self.repositories[name] = Repository(name, **attributes)
        return self.repositories[name]

    def start(self) -> None:
        """Listen, after a stop on the same port as before."""
        self._server = Server(self.address, _Handler, self)
        self.address = self.address[0], self._server.server_port

    def stop(self) -> None:
        """Stop listening and close all connections, but keep the repositories."""
        self._server.close()

    def copies(self, data: bytes) -> float:
        """How many copies of a large file were sent."""
        return self.sent[_sha256(data)] / len(data)

    def stored(self, digest: str) -> bytes:
        """The large file with this SHA-256."""
        files = (
            file for one in self.repositories.values() for commit in one.commits.values() for file in commit.values()
        )
        return next(file for file in files if _sha256(file) == digest)


@contextmanager
def running_hub() -> Iterator[Hub]:
    """Run a hub within this block."""
    hub = Hub()
    try:
        yield hub
    finally:
        hub.stop()


class _Refused(Exception):
    """The hub refuses a request. Has a status, a code and a message."""


class _Handler(Handler):
    disable_nagle_algorithm = True  # Otherwise, a small body waits 40 ms for the acknowledgement of its headers.

    def respond(self) -> None:
        hub, self.sent_body = self.server.owner, self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.token = self.headers.get("Authorization", "").removeprefix("Bearer ") or None
        hub.requests.append((self.command, self.path, self.token))
        path = urlsplit(self.path).path.strip("/")
        try:
            if (status := hub.before(self.path, self.token) or hub.failing) is not None:
                raise _Refused(status, "", "")
            if hub.is_limiting and self.token is None and not path.startswith("storage/"):
                self._send(429, b"", {"Retry-After": "3600"})
                return
            if path.startswith("storage/"):
                assert self.token is None, "a token left the hub"
                self._send_stored(path.removeprefix("storage/"))
            elif path.startswith("api/resolve-cache/"):
                self._send_small(path.removeprefix("api/resolve-cache/"))
            elif path in hub.pages:
                self._send(200, hub.pages[path], {})
            elif path == "api/whoami-v2":
                self._send_json({"name": "someone", "token": self.token})
            elif path.startswith("api/"):
                self._send_page(path)
            elif "/resolve/" in path:
                self._redirect(path)
            else:
                raise _Refused(404, "RepoNotFound", "Repository not found")
        except _Refused as refusal:
            status, code, message = refusal.args
            headers = {"X-Error-Code": code, "X-Error-Message": message} if code else {}
            self._send(status, json.dumps({"error": message}).encode(), headers)

    def _files(self, name: str, revision: str, file: str | None = None) -> tuple[str, Mapping[str, bytes]]:
        """The commit and its files, if the client may read `file`; None for the description of the repository."""
        repository = self.server.owner.repositories.get(name)
        if repository is None:
            raise _Refused(401, "RepoNotFound", "Invalid username or password.")
        if not self._has_access(repository):
            if repository.is_private:
                raise _Refused(404 if self.token else 401, "RepoNotFound", "Invalid username or password.")
            if file not in (None, "README.md", *repository.public):
                if repository.hides_files:
                    raise _Refused(404, "", "Not found")
                raise _Refused(403 if self.token else 401, "GatedRepo", f"Access to model {name} is restricted.")
        commit = repository.branches.get(revision, revision)
        if commit not in repository.commits:
            raise _Refused(404, "RevisionNotFound", f"Invalid rev id: {revision}")
        return commit, repository.commits[commit]

    def _has_access(self, repository: Repository) -> bool:
        return repository.tokens is None or self.token in repository.tokens

    def _send_page(self, path: str) -> None:
        hub, query = self.server.owner, dict(parse_qsl(urlsplit(self.path).query))
        name, service, rest = path.removeprefix("api/").removeprefix("models/"), "", "main"
        for word in ("/revision/", "/tree/", "/paths-info/", "/xet-read-token/"):
            if word in name:
                name, service, rest = name.partition(word)
        if name.endswith("/refs"):
            name, service = name.removesuffix("/refs"), "/refs"
        revision, _, directory = map(unquote, rest.partition("/"))
        commit, files = self._files(name, revision)
        repository = hub.repositories[name]
        entries = _entries(files, is_masked=not self._has_access(repository))
        for entry in () if hub.candidates_xet else entries.values():
            entry.pop("xetHash", None)
        for file in hub.claimed_sizes.keys() & entries.keys():
            entries[file]["size"] = hub.claimed_sizes[file]
        if service == "/paths-info/":
            self._send_json([entries[one] for one in parse_qs(self.sent_body.decode())["paths"] if one in entries])
        elif service == "/xet-read-token/":
            self._send_json({}, {"X-Xet-Access-Token": "a", "X-Xet-Cas-Url": "b", "X-Xet-Token-Expiration": "1"})
        elif service == "/refs":
            branches = repository.branches.items()
            listed = [{"name": one, "ref": f"refs/heads/{one}", "targetCommit": at} for one, at in branches]
            self._send_json({"branches": listed, "tags": [], "converts": []})
        elif service == "/tree/":
            self._send_tree(path, entries, f"{directory}/".lstrip("/"), query)
        else:
            siblings = [{"rfilename": one} for one in files]
            self._send_json({"id": name, "sha": commit, "tags": ["from the hub"], "siblings": siblings})

    def _send_tree(self, path: str, entries: Mapping[str, Any], prefix: str, query: Mapping[str, str]) -> None:
        hub, is_recursive = self.server.owner, query.get("recursive", "").lower() == "true"
        if not hub.has_lists:
            raise _Refused(404, "", "Not found")
        paths = [one for one in entries if one.startswith(prefix) and (is_recursive or "/" not in one[len(prefix) :])]
        if not paths:
            raise _Refused(404, "EntryNotFound", "Entry not found")
        start = int(query.get("cursor", "0"))
        stop = start + hub.page_files
        following = f'<{hub.url}/{path}?{urlencode({**query, "cursor": stop})}>; rel="next"'
        self._send_json([entries[one] for one in paths[start:stop]], {"Link": following} if stop < len(paths) else {})

    def _redirect(self, path: str) -> None:
        name, _, rest = path.partition("/resolve/")
        revision, _, file = rest.partition("/")
        commit, files = self._files(name, unquote(revision), unquote(file))
        data = files.get(unquote(file))
        if data is None:
            self._send(
                404,
                b"",
                {"X-Error-Code": "EntryNotFound", "X-Error-Message": "Entry not found", "X-Repo-Commit": commit},
            )
        elif len(data) < LARGE_BYTES:
            self._send(
                307, b"", {"Location": f"/api/resolve-cache/{name}/resolve/{commit}/{file}", "X-Repo-Commit": commit}
            )
        elif self.server.owner.is_mirror:
            self._send_as_mirror(data, commit)
        else:
            digest, url = _sha256(data), self.server.owner.url
            headers = {
                # Another origin, as for the real hub, so that credentials must not follow.
                "Location": f"{url.replace('127.0.0.1', 'localhost')}/storage/{digest}?Signature={len(self.server.owner.requests)}",
                "X-Repo-Commit": commit,
                "X-Linked-Etag": f'"{digest}"',
                "X-Linked-Size": str(self.server.owner.claimed_sizes.get(file, len(data))),
                "X-Xet-Hash": digest,
                "Link": f'<{url}/api/models/{name}/xet-read-token/{commit}>; rel="xet-auth"',
            }
            if not self.server.owner.candidates_xet:
                del headers["X-Xet-Hash"], headers["Link"]
            self._send(302, b"Found", headers)

    def _send_as_mirror(self, data: bytes, commit: str) -> None:
        hub, digest = self.server.owner, _sha256(data)
        if seconds := hub.fetch_seconds.get(self.command):
            time.sleep(max(0, hub.fetched_at.setdefault(digest, time.monotonic() + seconds) - time.monotonic()))
        sent = self._send_part(data, {"X-Repo-Commit": commit, "ETag": f'"{digest[::-1]}"'})
        hub.sent[digest] += sent

    def _send_small(self, path: str) -> None:
        name, _, rest = path.partition("/resolve/")
        commit, _, file = rest.partition("/")
        data = self._files(name, commit, unquote(file))[1][unquote(file)]
        headers = {"X-Repo-Commit": commit, "ETag": f'"{_git_id(data)}"'}
        if unquote(file) in self.server.owner.interrupted:
            if self.command == "GET":
                raise _Refused(403, "", "Try again")
            headers["Content-Encoding"] = "identity"
        self._send_part(data, headers)

    def _send_stored(self, digest: str) -> None:
        sent = self._send_part(self.server.owner.stored(digest), {"ETag": f'"{digest[:32]}"'})
        self.server.owner.sent[digest] += sent

    def _send_part(self, data: bytes, headers: dict[str, str]) -> int:
        """Send the complete file, or the requested range. Returns the number of bytes sent."""
        headers |= {"Accept-Ranges": "bytes", "Content-Type": "application/octet-stream"}
        size, status, wanted = len(data), 200, self.headers.get("Range")
        if wanted:
            first, _, last = wanted.removeprefix("bytes=").partition("-")
            start, stop = int(first), min(int(last or size - 1), size - 1) + 1
            data, status = data[start:stop], 206
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        self._send(status, data, headers)
        return len(data) if self.command == "GET" else 0

    def _send_json(self, document: Any, headers: Mapping[str, str] | None = None) -> None:
        kind = {"Content-Type": "application/json; charset=utf-8"}
        self._send(200, json.dumps(document).encode(), {**kind, **(headers or {})})

    def _send(self, status: int, body: bytes, headers: Mapping[str, str]) -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@lru_cache(1000)
def _sha256(data: bytes) -> str:
    """The results are cached, because clients request a large file in many ranges."""
    return hashlib.sha256(data).hexdigest()


@lru_cache(1000)
def _git_id(data: bytes) -> str:
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()


def _entries(files: Mapping[str, bytes], *, is_masked: bool) -> dict[str, dict[str, Any]]:
    """Directories and files, by path."""
    directories = {str(parent) for path in files for parent in PurePosixPath(path).parents[:-1]}
    entries = {path: {"type": "directory", "path": path, "size": 0, "oid": "0" * 40} for path in sorted(directories)}
    for path, data in sorted(files.items()):
        entries[path] = {"type": "file", "path": path, "size": len(data), "oid": _git_id(data)}
        if len(data) >= LARGE_BYTES:
            digest = "*" * 64 if is_masked else _sha256(data)
            entries[path] |= {"lfs": {"oid": digest, "size": len(data), "pointerSize": 134}, "xetHash": digest}
    return entries

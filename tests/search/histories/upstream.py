"""The model of the registry, the file server and the hub: what they have, whom they allow, and what they have said."""

import base64
import hashlib
import json
import math
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import Flag, auto
from urllib.parse import parse_qs, urlsplit

from tests.search.histories.versions import (
    FILE,
    FILES_URL,
    HOST,
    HUB_URL,
    MODEL,
    PRIVATE,
    Version,
    digest_of,
    etag_of,
    repository_of,
    version_of,
    with_weights_of,
)

ROBOT = "robot"
"""The user of the nodes that have a credential."""

LOGINS_FAIL = "401"
"""In place of an outage: every credential gets this status, as while a directory of users restarts."""

PAGE, PAGE_BYTES = "page", b"<html>Maintenance</html>"
"""An outage in which all upstreams send nodes a page with status 200."""

REFUSES, DROPS, HANGS = "refuses connections", "drops packets", "hangs"
OUTAGES = (REFUSES, DROPS, "502", "429", PAGE, HANGS)

NO_TOKENS = "has no token server"
"""An outage in which the registry still answers the requests of nodes that have a token."""

FIREWALL = "403"
"""An outage in which a firewall answers all requests with this status and a page."""

DURING, AFTER, _NEXT = "during", "after", "next"
"""The values of `Upstream.fails`."""

PAUSE_SECONDS_MAX = 4.0
"""How long a node sends no request after a 429."""

PROVIDED_SECONDS = 90
"""How long a password from the kubelet's provider is valid."""

TOKEN = "token"
TOKEN_HEADER = "Private-Token"

_NO_USER = "anonymous"


def basic(user: str, password: int = 0) -> str:
    return "Basic " + base64.b64encode(f"{user}:{user}-{password}".encode()).decode()


def provided_password(node: str) -> str:
    """A new password of the robot, which no other node has."""
    return f"{ROBOT}-{int(time.monotonic())}-{node}"


def is_lasting(user: str) -> bool:
    """Each secret of a person is a user. Some are passwords, and some are tokens."""
    return not user.endswith(TOKEN)


def login(user: str) -> str:
    """A client's `Authorization` for the registry."""
    return basic(user) if is_lasting(user) else bearer(user)


def bearer(user: str, password: int = 0) -> str:
    """A user's token for the hub and the file server. That of a node is its password."""
    return f"Bearer {user}-{password}"


def file_headers(user: str | None, password: int = 0) -> dict[str, str]:
    """For the file server. Alice's token has a header of its own, and the others add one that means nothing."""
    if user is None:
        return {}
    token = bearer(user, password)
    return {TOKEN_HEADER: token} if "alice" in user else {"Authorization": token, "Accept-Language": "en"}


@dataclass
class Reply:
    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    async def begin(self, status: int, headers: dict[str, str]) -> None:
        self.status, self.headers = status, headers

    async def add(self, data: bytes) -> None:
        self.body += data


class Purpose(Flag):
    """Why a node has sent a request. The access check for content that no node has is its download too."""

    CHECK = auto()
    DOWNLOAD = auto()


@dataclass(frozen=True)
class Answered:
    """A response to a node. `is_allowed` tells a refusal from a 404 for something that is not there."""

    number: int
    node: str
    user: str | None
    repository: str
    reference: str
    status: int
    is_allowed: bool
    purpose: Purpose
    is_by_digest: bool
    path: str
    at: float

    @property
    def is_check(self) -> bool:
        return Purpose.CHECK in self.purpose

    @property
    def is_download(self) -> bool:
        return Purpose.DOWNLOAD in self.purpose


class Upstream:
    """`refusal` is the registry's status for a credential without the right: 401, or 404 to hide the repository.

    Attributes:
        has_tokens: whether nodes and containerd must exchange a password for a token of the registry.
        asks_for_pauses: whether a 429 has `Retry-After`, so that even a new pull sends no request until then.
        readers: for some private repositories, how the names of their users begin. All users may read the others.
        expired: the users whose password or token is no longer valid.
        closed_at: when each repository that is or was private has become so.
        outage_at: when an outage has last begun or ended.
        outage_ends: when each has ended.
        unjudged_pages: the nodes and users that have got a page about which no keeper could ask, and nothing since:
            the robot paused after a 429, or the page was the hub's and `is_model_held` was false.
        limited: the node, and the tag or digest, of each request that has got a 429.
        lost: the parts that a cleanup has deleted.
        password: the number of the robot's newest one. The one before is valid too.
        fails: an outage begins DURING the next download of a blob or file, or with the first other request AFTER it.
    """

    def __init__(
        self, refusal: int, *, has_tokens: bool, is_model_held: Callable[[], bool], is_file_kept: Callable[[], bool]
    ) -> None:
        self._is_model_held = is_model_held
        self._is_file_kept = is_file_kept
        self.has_tokens = has_tokens
        self.asks_for_pauses = False
        self.refusal = refusal
        self.tags: dict[str, Version] = {}
        self.pushed: dict[str, list[Version]] = {}
        self.versions: list[Version] = []
        self.lost: set[str] = set()
        self.private = {PRIVATE}
        self.closed_at = {PRIVATE: -math.inf}
        self.users = {"alice", "bob", ROBOT}
        self.readers: dict[str, tuple[str, ...]] = {}
        self.expired: set[str] = set()
        self.revoked_at: dict[str, float] = {}
        self.password = 0
        self.outage: str | None = None
        self.outage_at = -math.inf
        self.outage_ends: list[float] = []
        self.unjudged_pages: set[tuple[str, str | None]] = set()
        self._robot_paused_until = -math.inf
        self.limited: list[tuple[str | None, str]] = []
        self.fails: str | None = None
        self.answers: list[Answered] = []
        self._answers_to: dict[tuple[str | None, str], list[Answered]] = {}
        self._tokens = 0

    @property
    def once_private(self) -> Collection[str]:
        return self.closed_at.keys()

    @property
    def is_down(self) -> bool:
        return self.outage not in (None, LOGINS_FAIL)

    def outage_for(self, _node: str) -> str | None:
        """The outage as one node sees it."""
        return self.outage

    def note_failed_connection(self, _node: str) -> None:
        """Only histories with a node that lacks egress need that."""

    def may_read(self, user: str | None, repository: str) -> bool:
        if repository not in self.private:
            return True
        return user in self.users and user.startswith(self.readers.get(repository, ""))

    def answers_to(self, user: str | None, repository: str, *, since: int = 0) -> list[Answered]:
        return [one for one in self._answers_to.get((user, repository), ()) if one.number >= since]

    def verdicts_on(self, user: str | None, repository: str, *, since: int = 0) -> list[Answered]:
        """With the rejections of the user's password at a login for no repository, which count for all of them."""
        is_in_registry = repository not in map(repository_of, (FILE, MODEL))
        rejections = self.answers_to(user, "", since=since) if is_in_registry else []
        return sorted([*self.answers_to(user, repository, since=since), *rejections], key=lambda one: one.number)

    def token_for(self, user: str) -> str | None:
        """The user of a token for one pull, if the login works."""
        if self.outage is not None or user in self.expired:
            return None
        self._tokens += 1
        token = f"{user}pull{self._tokens}{TOKEN}"
        if user in self.users:
            self.users.add(token)
        return token

    def push(self, tag: str, *, keeps_weights: bool = False) -> None:
        """A new version. The one before remains under its digest or commit."""
        versions = self.pushed.get(tag, [])
        new = version_of(tag, len(versions) + 1)
        self.add(with_weights_of(versions[-1], new) if keeps_weights else new)

    def add(self, version: Version) -> None:
        self.pushed.setdefault(version.tag, []).append(version)
        self.tags[version.tag] = version
        self.versions.append(version)

    def delete(self, tag: str) -> None:
        """With all its versions, and their blobs unless another image has them."""
        self.tags.pop(tag, None)
        self.versions = [one for one in self.versions if one.tag != tag]

    def has(self, version: Version) -> bool:
        """Whether all of its parts are there."""
        return version in self.versions and self.lost.isdisjoint(version.parts)

    def current(self, tag: str) -> Version | None:
        """The version of a tag, if all of its parts are there."""
        return found if (found := self.tags.get(tag)) is not None and self.has(found) else None

    def answer(
        self, url: str, authorization: str | None, node: str | None = None, *, purpose: Purpose = Purpose.CHECK
    ) -> Reply:
        """The response to a node, or to a client that asks directly. A path alone is one of the registry."""
        path = urlsplit(url).path
        self._fail_if_due(
            is_of_bytes=Purpose.DOWNLOAD in purpose and not ("/manifests/" in path or path.startswith("/api/"))
        )
        if self.is_down and (self.outage != NO_TOKENS or node is None or path == "/token"):
            return self._failure(url, node, self._login(authorization)[0])
        needs_token = self.has_tokens and node is not None and path.startswith("/v2/")
        challenge = {"WWW-Authenticate": f'Bearer realm="https://{HOST}/token"' if needs_token else 'Basic realm="it"'}
        user, is_logged_in = self._login(authorization)
        if needs_token and (authorization or "").startswith("Basic"):
            return Reply(401, challenge)
        if path == "/token" and is_logged_in:
            return Reply(200, {}, json.dumps({"token": _password(authorization) or _NO_USER}).encode())
        if path == "/v2/" and is_logged_in:
            return Reply(401, challenge) if user is None else Reply(200)
        if path in ("/v2/", "/token"):
            scope = parse_qs(urlsplit(url).query).get("scope", ["::"])[0]
            repository, reference, reply = scope.split(":")[1], "", Reply(401)
        elif url.startswith(FILES_URL):
            repository, reference, reply = self._file(path)
        elif url.startswith(HUB_URL):
            repository, reference, reply = self._of_hub(path)
        else:
            repository, reference, reply = self._of_registry(path)
        is_allowed = is_logged_in and self.may_read(user, repository)
        if not is_allowed:
            is_hidden = is_logged_in and user is not None and path.startswith("/v2/")
            reply = Reply(self.refusal if is_hidden else 401, challenge)
        if node is not None:
            about = is_allowed, purpose, "/sha256:" in path, path
            said = Answered(
                len(self.answers), node, user, repository, reference, reply.status, *about, time.monotonic()
            )
            self._note(said)
        return reply

    def _fail_if_due(self, *, is_of_bytes: bool) -> None:
        if is_of_bytes and self.fails == AFTER:
            self.fails = _NEXT
        elif self.fails == (DURING if is_of_bytes else _NEXT):
            self.fails, self.outage = None, "502"
            self.outage_at = time.monotonic()

    def _note(self, said: Answered) -> None:
        self.answers.append(said)
        self._answers_to.setdefault((said.user, said.repository), []).append(said)
        if said.status == 200:
            self.unjudged_pages.discard((said.node, said.user))

    def _failure(self, url: str, node: str | None, user: str | None) -> Reply:
        """Nothing tells a static page from a new version of a file that is not kept, so that page has no `ETag`."""
        if self.outage == "429" and user == ROBOT:
            self._robot_paused_until = time.monotonic() + PAUSE_SECONDS_MAX
        if self.outage == PAGE and node is not None:
            has_no_keeper = url.startswith(HUB_URL) and not self._is_model_held()
            if has_no_keeper or time.monotonic() < self._robot_paused_until:
                self.unjudged_pages.add((node, user))
            etag = {"ETag": etag_of(PAGE_BYTES)} if not url.startswith(FILES_URL) or self._is_file_kept() else {}
            return Reply(200, {"Content-Type": "text/html", **etag}, PAGE_BYTES)
        if self.outage == FIREWALL:
            return Reply(403, {"Content-Type": "text/html"}, b"<html>Blocked</html>")
        if self.outage == "429":
            self.limited.append((node, url.rpartition("/")[2]))
            return Reply(429, {"Retry-After": "30"} if self.asks_for_pauses else {})
        return Reply(502)

    def _login(self, authorization: str | None) -> tuple[str | None, bool]:
        """The user, and whether the login works."""
        if (password := _password(authorization)) in (None, _NO_USER):
            return None, True
        user, number, *node = password.split("-")
        oldest = time.monotonic() - PROVIDED_SECONDS if node else self.password - 1
        has_expired = user in self.expired or (user == ROBOT and int(number) < oldest)
        return user, not (has_expired or self.outage == LOGINS_FAIL)

    def _of_registry(self, path: str) -> tuple[str, str, Reply]:
        _, _, team, name, _, reference = path.split("/")
        repository = f"{team}/{name}"
        tagged = self.tags.get(f"{repository}:{reference}")
        digest = tagged.id if tagged else reference
        for one in self.versions:
            if one.repository == repository and digest in one.parts and digest not in self.lost | one.foreign:
                media_type = one.media_types.get(digest, "application/octet-stream")
                headers = {"Content-Type": media_type, "Docker-Content-Digest": digest}
                return repository, digest, Reply(200, headers, one.parts[digest])
        return repository, digest, Reply(404)

    def _file(self, path: str) -> tuple[str, str, Reply]:
        """All other files than the one of FILE are public, and have their path as bytes."""
        if path != "/data":
            return "files/other", path, Reply(200, {"ETag": etag_of(path.encode())}, path.encode())
        if (version := self.tags.get(FILE)) is None:
            return repository_of(FILE), path, Reply(404)
        data = version.files["data"]
        return repository_of(FILE), version.id, Reply(200, {"ETag": etag_of(data)}, data)

    def _of_hub(self, path: str) -> tuple[str, str, Reply]:
        repository = repository_of(MODEL)
        service, _, rest = path.partition(f"{repository}/")[2].partition("/")
        revision, _, file = rest.partition("/")
        by_commit = (one for one in self.versions if one.id == revision)
        if (version := self.tags.get(MODEL) if revision in ("", "main") else next(by_commit, None)) is None:
            return repository, revision, Reply(404, {"X-Error-Code": "RevisionNotFound"})
        if service == "resolve":
            data = version.files[file]
            etag = {"X-Linked-Etag": etag_of(data)} if _is_large(file) else {"ETag": f'"{_git_id(data)}"'}
            return repository, version.id, Reply(200, {"X-Repo-Commit": version.id, **etag}, data)
        pages = {
            "revision": {"id": repository, "sha": version.id},
            "refs": {"branches": [{"name": "main", "ref": "refs/heads/main", "targetCommit": version.id}]},
            "tree": [_entry(*one) for one in version.files.items()],
        }
        body = json.dumps(pages.get(service, {})).encode()
        return repository, version.id, Reply(200, {"Content-Type": "application/json"}, body)


def _password(authorization: str | None) -> str | None:
    """A token is the password for which it was given."""
    if authorization is None:
        return None
    scheme, text = authorization.split()
    return base64.b64decode(text).decode().partition(":")[2] if scheme == "Basic" else text


def _is_large(path: str) -> bool:
    return path.endswith(".bin")


def _git_id(data: bytes) -> str:
    return hashlib.sha1(b"blob %d\0" % len(data) + data, usedforsecurity=False).hexdigest()


def _entry(path: str, data: bytes) -> dict[str, object]:
    large = {"lfs": {"oid": digest_of(data).removeprefix("sha256:"), "size": len(data)}} if _is_large(path) else {}
    return {"type": "file", "path": path, "size": len(data), "oid": _git_id(data), **large}

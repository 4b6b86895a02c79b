"""The registries of histories about parity. `Upstream` stands in for the file server and the hub."""

import base64
import copy
import json
import re
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any, Self
from urllib.parse import parse_qs, urlsplit

from tests.search.histories.parity.catalog import FREE, GROUP, PERSONS, READERS, TEAM_HOST, image_at
from tests.search.histories.upstream import DROPS, Answered, Purpose, Reply, Upstream
from tests.search.histories.versions import (
    FILES_URL,
    HOST,
    HUB_URL,
    Version,
    is_image,
    made,
    repository_of,
    scope_of,
)

TOKEN_SECONDS = 300
FAILED_LOGINS_MAX = 5

BLOCKED = 412
"""Harbor's status for a vulnerable image."""

_CLAIM = re.compile(r"/claim-([0-9a-f]{64})/")
_PULL_PATH = re.compile(r"/v2/(.+)/(?:manifests|blobs)/(.+)")


def secret_of(user: str) -> str:
    """All passwords of a person have the same user name."""
    name = user.rstrip("0123456789")
    return "Basic " + base64.b64encode(f"{name}:{user}-0".encode()).decode()


def _not_found() -> Reply:
    return Reply(404, {"Content-Type": "application/json"})


@dataclass(frozen=True)
class Rights:
    """What a login has given. A token keeps them until it expires, whatever happens to its user."""

    user: str | None
    repository: str
    is_allowed: bool
    is_member: bool
    at: float


class Registries(Upstream):
    """An answer that rests on a token is as old as that token, so `Answered.at` is when the token was issued.

    Attributes:
        for_strangers: the images of GROUP that all clients see. The others there are only for its members.
        blocked: the manifests that the registry refuses to all clients.
        outdated: for each node behind an outdated mirror, the tags as that mirror has them.
        without_egress: the nodes whose packets are dropped.
        failed_connections: for each node, when they have failed.
        failed_logins: by user. Beyond FAILED_LOGINS_MAX, the account is locked, and its logins get 429.
        rejected: for each user, the answer with which its first login has failed, if a node has got that.
        sent_at: when each answer was sent.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.readers = READERS
        self.private = READERS.keys() - {FREE, GROUP}
        self.users |= set(PERSONS)
        self.for_strangers: dict[str, Version] = {}
        self.blocked: set[str] = set()
        self.outdated: dict[str, dict[str, Version]] = {}
        self.without_egress: set[str] = set()
        self.failed_connections: dict[str, list[float]] = {}
        self.failed_logins = Counter[str]()
        self.rejected: dict[str, Answered] = {}
        self.sent_at: dict[Answered, float] = {}
        self._issued: dict[str, Rights] = {}

    def snapshot(self) -> Self:
        """A copy that later steps do not change. Its answers leave no trace in the original."""
        other = copy.copy(self)
        for name in ("tags", "versions", "private", "users", "expired", "blocked", "outdated", "failed_logins"):
            setattr(other, name, getattr(self, name).copy())
        return other

    def outage_for(self, node: str) -> str | None:
        return DROPS if node in self.without_egress else self.outage

    def note_failed_connection(self, node: str) -> None:
        self.failed_connections.setdefault(node, []).append(time.monotonic())

    def push(self, tag: str, *, keeps_weights: bool = False) -> None:
        if not is_image(tag):
            super().push(tag, keeps_weights=keeps_weights)
            return
        self.add(image_at(tag, len(self.pushed.get(tag, ())) + 1))
        if repository_of(tag) == GROUP and not tag.endswith(":2"):  # Strangers get a 404 for that tag.
            self.for_strangers[tag] = image_at(tag, 1, "stranger")

    # What the registries have, and for whom

    def rights_of(self, user: str | None, repository: str) -> Rights:
        """Those of a new login. A user whose login fails has none."""
        is_valid = user not in self.expired
        is_member = is_valid and user in self.users and user.startswith(READERS.get(repository, ()))
        return Rights(user, repository, is_valid and self.may_read(user, repository), is_member, time.monotonic())

    def images_in(self, scope: str, rights: Rights) -> list[Version]:
        """Those that a client with these rights could see, if it were allowed."""
        own = [one for one in self.versions if one.scope == scope]
        return [*(own if rights.is_member else ()), *self.for_strangers.values()] if scope == GROUP else own

    def tagged(self, tag: str, rights: Rights, node: str | None) -> Version | None:
        if repository_of(tag) == GROUP and not rights.is_member:
            return self.for_strangers.get(tag)
        return self.outdated.get(node, self.tags).get(tag)

    def tags_for(self, node: str | None) -> dict[str, Version]:
        """Those whose images still exist."""
        return {tag: image for tag, image in self.outdated.get(node, self.tags).items() if image in self.versions}

    def contains(self, scope: str, digest: str, user: str | None) -> bool:
        return self._shows(self.rights_of(user, scope), digest)

    def gives(self, scope: str, digest: str, user: str | None) -> bool:
        return self.gives_with(self.rights_of(user, scope), digest)

    def gives_with(self, rights: Rights, digest: str) -> bool:
        return rights.is_allowed and digest not in self.blocked and self._shows(rights, digest)

    def _shows(self, rights: Rights, digest: str) -> bool:
        return any(
            digest in one.parts and digest not in one.foreign for one in self.images_in(rights.repository, rights)
        )

    # Responses

    def answer(
        self, url: str, authorization: str | None, node: str | None = None, *, purpose: Purpose = Purpose.CHECK
    ) -> Reply:
        if (claimed := _CLAIM.search(url)) is not None and not self.is_down:
            return self._claim(url, claimed[1])
        if url.startswith((FILES_URL, HUB_URL)):
            return super().answer(url, authorization, node, purpose=purpose)
        reply, rights, digest = self._respond(url, authorization, node)
        if rights is not None and node is not None:
            path = urlsplit(url).path
            about = rights.is_allowed, purpose, "/sha256:" in path, path, rights.at
            said = Answered(len(self.answers), node, rights.user, rights.repository, digest, reply.status, *about)
            self._note(said)
            self.sent_at[said] = time.monotonic()
            if reply.status == 401 and self.failed_logins[rights.user] == 1:
                self.rejected.setdefault(rights.user, said)
        return reply

    def is_locked(self, user: str | None) -> bool:
        """Whether the last login of a user has got a 429."""
        return self.failed_logins[user] > FAILED_LOGINS_MAX

    def _claim(self, url: str, digits: str) -> Reply:
        """The hub or the file server says that it has a layer of a forgery, for which it can only send noise."""
        digest = f"sha256:{digits}"
        forged = next(one for one in self.versions if one.host == TEAM_HOST and digest in one.foreign)
        if url.startswith(FILES_URL):
            host = url.rpartition("/")[2]
            return Reply(307, {"Location": f"https://{host}/v2/{forged.repository}/blobs/{digest}"})
        headers = {"X-Repo-Commit": digits[:40], "X-Linked-Etag": f'"{digits}"'}
        return Reply(200, headers, made("noise", len(forged.parts[digest]))) if "/resolve/" in url else Reply(404)

    def answer_containerd(self, url: str, authorization: str | None, node: str) -> Reply:
        """The response to containerd itself, of which peerd learns nothing. The status 0 is a failed connection."""
        return Reply(0) if self.outage_for(node) == DROPS else self._respond(url, authorization, node)[0]

    def _respond(self, url: str, authorization: str | None, node: str | None) -> tuple[Reply, Rights | None, str]:
        """With the rights if the response is a verdict, and with the digest that it is about."""
        if self.is_down:
            return self._failure(url, None, None), None, ""
        _, host, path, query, _ = urlsplit(url)
        if path == "/token":
            return *self._issue(authorization, parse_qs(query).get("scope", ["::"])[0].split(":")[1]), ""
        if (match := _PULL_PATH.fullmatch(path)) is None:
            if authorization and not self.has_tokens and (failed := self._failed_login(authorization, "")):
                return *failed, ""
            is_open = host == TEAM_HOST or self._rights_in(authorization, "") or (authorization and not self.has_tokens)
            return Reply(200) if is_open else self._challenge(None), None, ""
        repository, reference = match.groups()
        if host == TEAM_HOST:
            rights = self.rights_of(None, scope_of(host, repository))
        elif not self.has_tokens:
            if (failed := self._failed_login(authorization, repository)) is not None:
                return *failed, ""
            rights = self.rights_of(self._login(authorization)[0], repository)
        elif (rights := self._rights_in(authorization, repository)) is None:
            return self._challenge(repository), None, ""
        if not rights.is_allowed:
            is_hidden = self.refusal == 404 and (self.has_tokens or rights.user is not None)
            return _not_found() if is_hidden else self._challenge(repository, "insufficient_scope"), rights, reference
        reply, digest = self._content(repository, reference, rights, node)
        return reply, rights, digest

    def _challenge(self, repository: str | None, error: str | None = None) -> Reply:
        fields = [f'realm="https://{HOST}/token"', f'service="{HOST}"']
        fields += [f'scope="repository:{repository}:pull"'] if repository else []
        fields += [f'error="{error}"'] if error else []
        return Reply(401, {"WWW-Authenticate": f"Bearer {','.join(fields)}" if self.has_tokens else 'Basic realm="it"'})

    def _failed_login(self, authorization: str | None, repository: str) -> tuple[Reply, Rights | None] | None:
        """The response to a wrong password. The 429 of a locked account is no verdict."""
        user, is_logged_in = self._login(authorization)
        if is_logged_in:
            return None
        self.failed_logins[user] += 1
        if self.is_locked(user):
            return Reply(429), None
        denied = Rights(user, repository, is_allowed=False, is_member=False, at=time.monotonic())
        return Reply(401) if self.has_tokens else self._challenge(repository), denied

    def _issue(self, authorization: str | None, repository: str) -> tuple[Reply, Rights | None]:
        if (failed := self._failed_login(authorization, repository)) is not None:
            return failed
        token = f"token{len(self._issued)}"
        self._issued[token] = self.rights_of(self._login(authorization)[0], repository)
        return Reply(200, {}, json.dumps({"token": token, "expires_in": TOKEN_SECONDS}).encode()), None

    def _rights_in(self, authorization: str | None, repository: str) -> Rights | None:
        rights = self._issued.get((authorization or "").removeprefix("Bearer "))
        is_valid = rights and rights.repository == repository and time.monotonic() < rights.at + TOKEN_SECONDS
        return rights if is_valid else None

    def _content(self, repository: str, reference: str, rights: Rights, node: str | None) -> tuple[Reply, str]:
        tagged = self.tagged(f"{repository}:{reference}", rights, node)
        digest = tagged.id if tagged else reference
        if digest in self.blocked:
            return Reply(BLOCKED), digest
        for image in self.images_in(rights.repository, rights):
            if digest in image.parts and (digest not in image.foreign or image.host == TEAM_HOST):
                data = made("noise", len(image.parts[digest])) if digest in image.foreign else image.parts[digest]
                media_type = image.media_types.get(digest, "application/octet-stream")
                return Reply(200, {"Content-Type": media_type, "Docker-Content-Digest": digest}, data), digest
        return _not_found(), digest

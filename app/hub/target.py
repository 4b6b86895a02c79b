"""Parses the requests of hub clients. A *target* is the part of the URL after the hub's name.

This module defines the paths that peerd understands. A target keeps the client's percent-encoding, so that the hub gets
the path as the client wrote it. Examples:

    org/name/resolve/main/model.safetensors            a file of a model
    datasets/org/name/resolve/refs%2Fpr%2F1/a.parquet  a file of a data set, at a pull request
    api/models/org/name/revision/main                  the description of a repository
    api/datasets/org/name/tree/main?recursive=true     its files, in pages
    api/models/org/name/paths-info/main                some of its files, which the request's body names
    api/models/org/name/refs                           its branches and tags
"""

import re
from dataclasses import dataclass, field, replace
from typing import Self
from urllib.parse import parse_qsl, quote, unquote

from app.content.reference import REPOSITORY_PREFIXES
from app.errors import BadRequest

DEFAULT_BRANCH = "main"

_KINDS = "|".join(prefix.removesuffix("/") for prefix in REPOSITORY_PREFIXES)
_NAME = r"[^/?]+/[^/?]+|[^/?]+"
# Users write the first two forms without escaping their slashes.
_REVISION = r"refs/convert/[^/?]+|refs/pr/[0-9]+|[^/?]+"
_COMMIT = re.compile(r"[0-9a-f]{40}")
_FILE = re.compile(rf"((?:(?:{_KINDS})/)?(?:{_NAME}))(/resolve/)({_REVISION})(/[^?]+)(?:\?.*)?")
_PAGE = re.compile(rf"(api/(?:models|{_KINDS})/(?:{_NAME}))(/revision/|/tree/|/paths-info/)({_REVISION})((?:[/?].*)?)")
_REFS = re.compile(rf"(api/(?:models|{_KINDS})/(?:{_NAME}))(/refs)()((?:\?.*)?)")
# `api/models/gpt2/refs` lists the branches of gpt2; it is not the model `refs` of an organisation. All spaces have an
# owner.
_SERVICES = "auth-check|croissant|discussions|leaderboard|lfs-files|likers|parquet|refs"
_REPOSITORY = re.compile(
    rf"(api/(?:(?:models|datasets|kernels)/[^/?]+|(?:models|{_KINDS})/[^/?]+/(?!(?:{_SERVICES})(?:\?|$))[^/?]+))((?:\?.*)?)"
)


@dataclass(frozen=True, slots=True)
class Target:
    """A file of a repository, or a page of the API about the repository, at a revision.

    Attributes:
        repository: the path up to the end of the repository's name, such as `org/name` or `api/datasets/org/name`.
        service: `/resolve/` for files; `/revision/`, `/tree/`, `/paths-info/` or `/refs` for pages.
        revision: a branch, a tag or a commit; empty for `/refs`.
        rest: the text after the revision. For pages, it includes the query.
        seen_at: when the hub resolved a branch or tag to this commit, in seconds since the epoch. It is 0 if the time
            is unknown, or if the client has requested the commit by its ID.
    """

    repository: str
    service: str
    revision: str
    rest: str
    seen_at: float = field(default=0.0, compare=False, kw_only=True)

    @property
    def is_file(self) -> bool:
        """Whether this is a file, not a page of the API."""
        return self.service == "/resolve/"

    @property
    def is_description(self) -> bool:
        """Whether this is the page that describes a repository."""
        return self.service == "/revision/"

    @property
    def is_html_file(self) -> bool:
        """Whether this is a file whose name says that it is HTML, so that a login page could pass for it."""
        return self.is_file and self.path.lower().endswith((".html", ".htm"))

    @property
    def is_refs(self) -> bool:
        """Whether this is the list of branches and tags."""
        return self.service == "/refs"

    @property
    def is_paths_info(self) -> bool:
        """Whether this is a `paths-info` request, whose body lists the files that it asks about."""
        return self.service == "/paths-info/"

    @property
    def is_pinned(self) -> bool:
        """Whether the revision is a commit."""
        return _COMMIT.fullmatch(self.revision) is not None

    @property
    def path(self) -> str:
        """The unescaped path of the file or directory within the repository."""
        return unquote(self.rest.partition("?")[0]).removeprefix("/")

    @property
    def options(self) -> dict[str, str]:
        """The parameters of the query, by name."""
        return dict(parse_qsl(self.rest.partition("?")[2]))

    @property
    def description(self) -> Self:
        """The target of the page that describes the repository at this revision.

        Its spelling is normalized: the path begins with `api/`, and the revision is percent-encoded. Files and API
        pages of one repository and revision therefore have the same description.
        """
        path = self.repository
        if self.is_file:
            path = f"api/{path}" if path.startswith(REPOSITORY_PREFIXES) else f"api/models/{path}"
        revision = quote(unquote(self.revision), safe="") or DEFAULT_BRANCH
        return replace(self, repository=path, service="/revision/", revision=revision, rest="")

    @property
    def tree(self) -> Self:
        """The target of the first page of the recursive file list at this revision."""
        return replace(self.description, service="/tree/", rest="?recursive=true")

    @property
    def refs(self) -> Self:
        """The target of the page that lists the repository's branches and tags."""
        return replace(self.description, service="/refs", revision="")

    def file(self, path: str) -> Self:
        """Return the target of the file at `path`, in the same repository and at the same revision."""
        repository = self.description.repository.removeprefix("api/").removeprefix("models/")
        return replace(self, repository=repository, service="/resolve/", rest=f"/{quote(path)}")

    def at(self, revision: str) -> Self:
        """Return the same target at another revision."""
        return replace(self, revision=revision)

    def __str__(self) -> str:
        return f"{self.repository}{self.service}{self.revision}{self.rest}"


def parse_target(text: str) -> Target | None:
    """Return the file or page that `text` requests, or None for any other request.

    Raises BadRequest for a path with a segment `.` or `..`, because the hub might resolve that path to another
    repository than this node does.
    """
    if any(part in (".", "..") for part in re.split(r"[/\\]", unquote(text.partition("?")[0]))):
        raise BadRequest("the path contains . or ..")
    if match := _FILE.fullmatch(text) or _PAGE.fullmatch(text) or _REFS.fullmatch(text):
        return Target(*match.groups())
    if match := _REPOSITORY.fullmatch(text):
        return Target(match[1], "/revision/", DEFAULT_BRANCH, match[2])
    return None

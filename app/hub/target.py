"""Parses the requests of hub clients, from the part of the URL after the hub's name.

This module defines the paths that peerd understands. Their text is not unescaped, because the request to the hub must be the same.

    org/name/resolve/main/model.safetensors            a file of a model
    datasets/org/name/resolve/refs%2Fpr%2F1/a.parquet  a file of a data set, at a pull request
    api/models/org/name/revision/main                  the description of a repository
    api/datasets/org/name/tree/main?recursive=true     its files, in pages
"""

import re
from dataclasses import dataclass, replace
from typing import Self
from urllib.parse import quote, unquote

from app.errors import BadRequest

_KINDS = "datasets|spaces|kernels"
_KINDS_BEFORE_NAMES = ("datasets/", "spaces/", "kernels/")
_NAME = r"[^/?]+/[^/?]+|[^/?]+"
# Users write this branch of data sets without escapes.
_REVISION = r"refs/convert/[^/?]+|[^/?]+"
_FILE = re.compile(rf"((?:(?:{_KINDS})/)?(?:{_NAME}))(/resolve/)({_REVISION})(/[^?]+)(?:\?.*)?")
_PAGE = re.compile(rf"(api/(?:models|{_KINDS})/(?:{_NAME}))(/revision/|/tree/)([^/?]+)((?:[/?].*)?)")
# `api/models/gpt2/refs` lists the branches of gpt2; it is not the model `refs` of an organisation. All spaces have an owner.
_SERVICES = "auth-check|croissant|discussions|leaderboard|lfs-files|likers|parquet|refs"
_REPOSITORY = re.compile(
    rf"(api/(?:(?:models|datasets|kernels)/[^/?]+|(?:models|{_KINDS})/[^/?]+/(?!(?:{_SERVICES})(?:\?|$))[^/?]+))((?:\?.*)?)"
)


@dataclass(frozen=True, slots=True)
class Target:
    """A file of a repository, or a page of the API about it, at a revision.

    Attributes:
        repository: the beginning of the path, with the kind of repository.
        service: `/resolve/` for files; `/revision/` and `/tree/` for pages.
        revision: a branch, a tag or a commit.
        rest: the text after the revision; for pages, including the query.
    """

    repository: str
    service: str
    revision: str
    rest: str

    @property
    def is_file(self) -> bool:
        """Whether this is a file, not a page of the API."""
        return self.service == "/resolve/"

    @property
    def is_description(self) -> bool:
        """Whether this is the page that describes a repository."""
        return self.service == "/revision/"

    @property
    def description(self) -> Self:
        """The page that describes the repository at this revision."""
        path = self.repository
        if self.is_file:
            path = f"api/{path}" if path.startswith(_KINDS_BEFORE_NAMES) else f"api/models/{path}"
        return replace(self, repository=path, service="/revision/", rest="")

    def file(self, path: str) -> Self:
        """A file in the repository that this page describes."""
        repository = self.repository.removeprefix("api/").removeprefix("models/")
        return replace(self, repository=repository, service="/resolve/", rest=f"/{quote(path)}")

    def at(self, revision: str) -> Self:
        """The same target at another revision."""
        return replace(self, revision=revision)

    def __str__(self) -> str:
        return f"{self.repository}{self.service}{self.revision}{self.rest}"


def parse_target(text: str) -> Target | None:
    """The file or page in `text`; None for all other requests.

    Raises BadRequest for a path with `.` or `..`, because the hub might interpret it as another repository than this node does.
    """
    if any(part in (".", "..") for part in re.split(r"[/\\]", unquote(text.partition("?")[0]))):
        raise BadRequest("the path contains . or ..")
    if match := _FILE.fullmatch(text) or _PAGE.fullmatch(text):
        return Target(*match.groups())
    if match := _REPOSITORY.fullmatch(text):
        return Target(match[1], "/revision/", "main", match[2])
    return None

"""References to repositories of model hubs as people type them.

reference  := hub "://" [ "datasets/" | "spaces/" ] [ owner "/" ] name [ "@" revision ]
"""

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final, Self
from urllib.parse import quote

from app.client.reference import is_url
from app.errors import BadRequest, ContentUnknown

_REPOSITORY: Final = re.compile(r"(?:(?:datasets|spaces)/)?[\w.-]+(?:/[\w.-]+)?", re.ASCII)
_REFERENCE: Final = re.compile(r"([a-z0-9][a-z0-9-]*)://([^@?#\s]+)(?:@([^@?#\s]+))?")


@dataclass(frozen=True, slots=True)
class ModelReference:
    """A model, a data set or a space.

    Attributes:
        hub: the name that `--hub` gives the hub.
        repository: begins with `datasets/` or `spaces/`, except for models.
        revision: a branch, a tag or a commit.
    """

    hub: str
    repository: str
    revision: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """`hf://gpt2` is the branch `main`; raises BadRequest."""
        match = _REFERENCE.fullmatch(text)
        repository = match[2].removeprefix("models/") if match else ""
        if match is None or not _REPOSITORY.fullmatch(repository):
            raise BadRequest(
                f"{text[:200]!r} is not a model; expected hf://owner/name, hf://owner/name@revision or hf://datasets/owner/name, "
                "or an image without docker://"
            )
        return cls(match[1], repository, match[3] or "main")

    @property
    def description(self) -> str:
        """The target of the hub's API that describes this revision."""
        return self._page("revision")

    @property
    def files(self) -> str:
        """The target that lists all files."""
        return f"{self._page('tree')}?recursive=true"

    def file(self, path: str) -> str:
        """The target of a file."""
        return f"{self.repository}/resolve/{quote(self.revision, safe='')}/{quote(path)}"

    def _page(self, service: str) -> str:
        kind = "" if self.repository.startswith(("datasets/", "spaces/")) else "models/"
        return f"api/{kind}{self.repository}/{service}/{quote(self.revision, safe='')}"

    def __str__(self) -> str:
        return f"{self.hub}://{self.repository}@{self.revision}"


@dataclass(frozen=True, slots=True)
class Selection:
    """The files of a model that are wanted, by the patterns of `hf download`: `*` also matches `/`."""

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    def has(self, path: str) -> bool:
        """Whether a file is wanted. Without `include`, all are that `exclude` does not match."""
        return (not self.include or _matches(path, self.include)) and not _matches(path, self.exclude)

    def check(self, reference: ModelReference, count: int) -> None:
        """Raise ContentUnknown if the patterns leave no file, which is probably a mistake."""
        if count == 0 and (self.include or self.exclude):
            raise ContentUnknown(f"--include and --exclude leave no file of {reference}")


ALL_FILES: Final = Selection()


def _matches(path: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(path, f"{pattern}*" if pattern.endswith("/") else pattern) for pattern in patterns)


def is_model(text: str) -> bool:
    """Whether the text is a reference to a model hub."""
    return "://" in text and not is_url(text)

"""Parses the operator's list of content to keep, which is the key `keep` of a YAML file. It does no I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property
from typing import Annotated, Final

import yaml
from pydantic import AliasChoices, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from app.content.reference import FileReference, FileSelection, ImageReference, ModelReference, parse_reference
from app.errors import BadRequest
from app.keep.formats import id_of_entry
from app.keep.goal import Goal
from app.settings.loading import EMPTY_VALUES, KEEP_KEY, file_fault

ENTRIES_MAX: Final = 500
"""The maximum number of entries in the list. A longer list is rejected.

This limits gossip traffic and CPU use: each entry adds a few dozen keys to a node's Bloom filter, and causes a
request to upstream every `--keep-interval`.
"""

_KINDS: Final = {"image": ImageReference, "model": ModelReference, "url": FileReference}

_Texts = Annotated[tuple[str, ...], BeforeValidator(lambda value: [value] if isinstance(value, str) else value)]


@dataclass(frozen=True)
class ListEntry:
    """One item of the list: a goal, and the nodes that should keep it.

    Attributes:
        selector: the labels that a node must have, each with its allowed values.
        copies: how many of the matching nodes keep the goal; None for all of them.
    """

    goal: Goal
    selector: tuple[tuple[str, tuple[str, ...]], ...] = ()
    copies: int | None = None

    @cached_property
    def id(self) -> str:
        """A hash of the goal and the selector, which is the same on all nodes."""
        return id_of_entry(self.goal.id, self.selector)

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether a node with these labels matches the entry's selector."""
        return all(labels.get(key) in values for key, values in self.selector)


class _Written(BaseModel):
    """A list entry as written in YAML. No key may be renamed or removed, because existing lists must keep working."""

    model_config = ConfigDict(extra="forbid")

    image: str | None = None
    model: str | None = None
    url: str | None = None
    include: _Texts = ()
    exclude: _Texts = ()
    selector: dict[str, _Texts] = Field(default={}, validation_alias=AliasChoices("node-selector", "nodeSelector"))
    copies: int | None = Field(default=None, ge=1)
    unpack: bool = False


def parse_list(text: bytes) -> tuple[tuple[ListEntry, ...], str | None]:
    """Parse a list file, and return its valid entries and an error message.

    The message describes the first invalid entry. It is None if all entries are valid.

    Raises ValueError if the file has no usable list. The messages are shown to the operator, so they leave out the
    secrets in URLs.
    """
    try:
        document = yaml.load(text, Loader=yaml.BaseLoader) or {}  # noqa: S506 -- it creates only texts, lists and dicts
    except (yaml.YAMLError, RecursionError) as error:
        raise ValueError(file_fault(error)) from None
    written = document.get(KEEP_KEY, []) if isinstance(document, dict) else None
    # A misspelt key must not count as an empty list, which would give up all kept copies.
    if isinstance(document, dict) and KEEP_KEY not in document:
        for misspelt in get_close_matches(KEEP_KEY, [str(key).lower() for key in document], cutoff=0.75):
            raise ValueError(f"expected the key {KEEP_KEY}, and found one like {misspelt!r}")
    if written in EMPTY_VALUES:
        return (), None
    if not isinstance(written, list) or len(written) > ENTRIES_MAX:
        raise ValueError(f"expected the key {KEEP_KEY} with a list of at most {ENTRIES_MAX} entries")
    entries = []
    faults = []
    for number, one in enumerate(written, 1):
        try:
            entries.append(_entry(one))
        except ValidationError as error:
            first = error.errors()[0]
            faults.append(f"entry {number}: {'.'.join(map(str, first['loc']))}: {first['msg']}")
        except (ValueError, BadRequest) as error:
            faults.append(f"entry {number}: {error}")
    return tuple(entries), next(iter(faults), None)


def _entry(value: object) -> ListEntry:
    if isinstance(value, str):
        return ListEntry(Goal(parse_reference(value)))
    written = _Written.model_validate(value if isinstance(value, dict) else {})
    named = [(kind, text) for kind in _KINDS if (text := getattr(written, kind)) is not None]
    if len(named) != 1:
        raise ValueError("expected exactly one of the keys image, model and url")
    [(kind, text)] = named
    reference = parse_reference(text)
    if not isinstance(reference, _KINDS[kind]):
        raise ValueError(f"{reference} is not valid for the key {kind}")  # noqa: TRY004 -- the file is wrong
    if written.unpack and kind != "image":
        raise ValueError("only an image can be unpacked")
    if (written.include or written.exclude) and kind != "model":
        raise ValueError("include and exclude are only for models")
    goal = Goal(reference, written.unpack, FileSelection(written.include, written.exclude))
    return ListEntry(goal, tuple(sorted(written.selector.items())), written.copies)

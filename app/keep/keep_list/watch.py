"""Watches the inputs of a `KeptList` for changes: the list file, and this node's Kubernetes labels and credentials."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path

from app.concurrency.timeouts import sleep_until_set
from app.content.location import ManifestInRegistry
from app.content.reference import ImageReference
from app.errors import PeerdError
from app.keep.formats import AdvertisementKind
from app.keep.goal import Goal
from app.keep.keep_list.entries import parse_list
from app.keep.keep_list.kept_list import KeptList
from app.settings.loading import KEEP_KEY

log = logging.getLogger(__name__)

ReadLabels = Callable[[], Awaitable[Mapping[str, str]]]
"""A function that asks the API server for the labels of this node. It raises OSError if that fails."""

HasCredential = Callable[[ManifestInRegistry], Awaitable[bool]]
"""A function that returns whether this node has a credential for an image."""

POLL_SECONDS = 1.0

LABEL_PAUSES_SECONDS = (10, 20, 30, 60, 120, 240, 480, 960)
"""The pauses between requests for the node's labels, after a start or a change of the list.

The request is repeated because some labels, such as those for GPUs, are added minutes after a node has joined. After
the last pause, only a failed request is repeated, every LABEL_RETRY_SECONDS.
"""

LABEL_RETRY_SECONDS = 30.0


def read_goals(path: Path | None) -> list[Goal]:
    """Read the list file once, and return the goals of its valid entries. An unusable file has none. Blocks."""
    try:
        entries, _ = parse_list(path.read_bytes() if path else b"")
    except OSError, ValueError:
        return []
    return [entry.goal for entry in entries]


async def follow_file(kept: KeptList, path: Path) -> None:
    """Read the list file into `kept`, and again whenever the file changes, until cancelled.

    An unusable file is reported as a fault, and leaves the list as it is.
    """
    applied: bytes | None = None
    previous: bytes | None = None
    invalid: str | None = None
    while True:
        try:
            text = await asyncio.to_thread(path.read_bytes)
            if not text.strip() and (kept.entries or any(kept.kept_copies)):
                raise ValueError(f"it is empty; to remove all entries, write {KEEP_KEY}: []")
            # A file that is being written may look like a shorter list, so a change must be seen twice.
            if text != applied and (text == previous or kept.entries is None):
                entries, invalid = await asyncio.to_thread(parse_list, text)
                kept.set_entries(entries, is_complete=invalid is None)
                applied = text
            if text == applied and invalid:
                _fault(kept, "list", f"the list in {path} has an invalid entry, so none is removed: {invalid}")
            elif text == applied:
                kept.faults.pop("list", None)
            previous = text
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else error
            # If the options file has no list entries, deleting it after the start is no fault.
            if kept.entries != () or isinstance(error, ValueError):
                _fault(kept, "list", f"the list in {path} cannot be used, so nothing changes: {why}")
        await asyncio.sleep(POLL_SECONDS)


async def follow_labels(kept: KeptList, read: ReadLabels, given: Mapping[str, str]) -> None:
    """Read this node's labels into `kept.labels` repeatedly, for about half an hour after each change of the list.

    The labels are read only if some list entry has a node selector.

    This function first marks the labels as unknown. Start it before `follow_file`, so that no selector is matched
    against incomplete labels. The `given` labels come from the options, and override the labels that are read.
    """
    kept.labels = None
    kept.changed.set()  # If this task is restarted after an error, the list has already been read.
    pauses: list[float] = []
    while True:
        if await sleep_until_set(kept.changed, pauses.pop(0) if pauses else None):
            kept.changed.clear()
            pauses = list(LABEL_PAUSES_SECONDS)
        if not any(entry.selector for entry in kept.entries or ()):
            kept.faults.pop("labels", None)
            pauses = []
            continue
        try:
            kept.labels = {**await read(), **given}
            kept.faults.pop("labels", None)
        except OSError as error:
            _fault(kept, "labels", f"the labels of this node cannot be read for the selectors of the list: {error}")
            pauses = pauses or [LABEL_RETRY_SECONDS]


async def follow_credentials(kept: KeptList, has_credential: HasCredential, interval_seconds: float) -> None:
    """Periodically advertise the listed images for which this node has a credential, until cancelled."""
    while True:
        await kept.has_entries.wait()
        texts = []
        for goal in kept.listed():
            with suppress(PeerdError):
                if isinstance(goal.reference, ImageReference) and await has_credential(goal.reference.location):
                    texts.append(AdvertisementKind.CREDENTIAL.about(goal.id))
        kept.advertisements.publish("credentials", texts)
        await asyncio.sleep(interval_seconds)


def _fault(kept: KeptList, subject: str, message: str) -> None:
    if kept.faults.get(subject) != message:
        kept.faults[subject] = message
        log.error("%s", message)

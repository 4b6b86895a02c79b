"""Stores this node's access lists (`rules.access_list`) on disk."""

import logging
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from app.access.formats import Line, line_file, parse_line_file
from app.access.rules.access_list import AccessList
from app.content.names import Name

log = logging.getLogger(__name__)

_EMPTY = AccessList()


def now_ms() -> int:
    """Return the current time in milliseconds since the epoch, the unit of dates in access lists."""
    return int(time.time() * 1000)


class AccessListFiles:
    """This node's access lists, by scope.

    Each line of a list is stored as the name of an empty file in `folder`. An empty file needs no data block, so a
    denial can usually be saved even on a full disk. An unsaved denial would be lost at a restart, and the grant that it
    overrides would apply again.

    `changes` counts the changes that may affect who is authorized. A mere renewal of dates does not count.
    """

    def __init__(self, folder: Path) -> None:
        self.changes = 0
        self._folder = folder
        texts: defaultdict[Name, list[str]] = defaultdict(list)
        with suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            for scope, text in filter(None, (parse_line_file(path.name) for path in folder.iterdir())):
                texts[scope].append(text)
        self._lists = {scope: AccessList.parse(lines) for scope, lines in texts.items()}

    def __iter__(self) -> Iterator[Name]:
        return iter(self._lists)

    def get(self, scope: Name) -> AccessList:
        """Return the access list of a scope, or an empty list if there is none."""
        return self._lists.get(scope, _EMPTY)

    def add(self, scope: Name, lines: AccessList) -> bool:
        """Merge the entries in `lines` into a scope's access list, and return whether the list has changed."""
        old = self.get(scope)
        if (merged := old.without_future(now_ms()) | lines) == old or (new := merged.trimmed()) == old:
            return False
        self._replace(scope, new)
        return True

    def retire(self, scope: Name) -> None:
        """Delete all entries except the denials from the access list of a scope that has left the keep list.

        Other nodes no longer report denials for that scope, so a remaining grant could outlive the client's access.
        """
        self._replace(scope, self.get(scope).only_denials())

    def _replace(self, scope: Name, new: AccessList) -> None:
        old = self._lists.pop(scope, _EMPTY)
        if new:
            self._lists[scope] = new
        if old.dates.keys() != new.dates.keys() or old.denied() != new.denied():
            self.changes += 1
        self._save(scope, old, new)

    def _save(self, scope: Name, old: AccessList, new: AccessList) -> None:
        """Create, rename and delete files so that the disk has the list `new` instead of `old`.

        Disk errors are not raised. The new list then applies in memory, but the unsaved changes are lost at a restart.
        """

        def path(line: Line, of: AccessList) -> Path:
            return self._folder / line_file(scope, line, of.dates[line])

        try:
            for line, _ in new.dates.items() - old.dates.items():
                if line in old.dates and path(line, old).exists():
                    path(line, old).rename(path(line, new))
                else:
                    self._folder.mkdir(parents=True, exist_ok=True)
                    path(line, new).touch()
        except OSError as error:
            log.warning("could not save who may read kept content: %s", error)
        for line in old.dates.keys() - new.dates.keys():
            with suppress(OSError):
                path(line, old).unlink()

"""Watches the `hosts.toml` files of a running node, and adds peerd again if another program rewrites them.

k3s and RKE2 delete and rewrite their files at each start, while pods continue to run. The rewritten file then counts as
the original, which `peerd hosts restore` puts back. The certificate that the files name is repaired too.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from app.concurrency.tasks import Tasks
from app.containerd.config import ConfigUnreadable, read_config, release_at
from app.containerd.mirrors.certificate import MirrorCertificate
from app.containerd.mirrors.hosts_dir import HostsDir, HostsDirRefused, Outcome
from app.containerd.mirrors.install import MirrorResult, install_mirrors, manage_mirrors, mirror_folder, mirror_url
from app.containerd.mirrors.lookup import DEFAULT, RegistryName
from app.containerd.mirrors.managed_list import ManagedList
from app.paths import is_dir
from app.settings import Settings

log = logging.getLogger(__name__)

_CHECK_SECONDS = 10.0
"""The time between two checks of the files.

A change is handled only once two checks have found the same files, so that the other program has finished writing.
"""

_Disk = Callable[[Callable[[], Any]], Awaitable[Any]]
_Stamps = frozenset[tuple[Path, int, int, int]]


class NodeMirrors:
    """What a node has in containerd's folder: its certificate, and the `hosts.toml` files for `--hosts`.

    The constructor looks the folder up, and blocks. It writes nothing.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._folder = mirror_folder(settings)
        self.certificate = MirrorCertificate(self._folder.path, settings.http_addr.mirror_listener.host)

    @asynccontextmanager
    async def watched(self, disk: _Disk) -> AsyncIterator[None]:
        """Write the `hosts.toml` files, and watch them and the certificate for the duration of the block.

        `disk` calls a function in a thread. A node without `--hosts` leaves all `hosts.toml` files alone, because
        `peerd hosts` manages them.
        """
        watcher = MirrorWatcher(self._settings)
        try:
            async with Tasks() as tasks:
                if self._settings.hosts:
                    _log_start(await disk(partial(watcher.start, self._folder)))
                    tasks.keep_running(partial(_check, watcher, disk), name="watching hosts.toml")
                tasks.keep_running(partial(self._repair, disk), name="keeping the mirror's certificate")
                yield
        finally:
            await disk(watcher.close)

    async def _repair(self, disk: _Disk) -> None:
        """Follow `config_path`, and replace the certificate's files whenever they are missing or damaged.

        A lasting failure is logged once.
        """
        last_refusal = None
        while True:
            try:
                if await disk(partial(self._folder.repair_certificate, self.certificate.host)):
                    log.warning("peerd's certificate in %s was missing or damaged, and is replaced", self._folder.path)
                last_refusal = None
            except HostsDirRefused as error:
                if str(error) != last_refusal:
                    log.warning("containerd may be unable to verify this node: %s", error)
                last_refusal = str(error)
            await asyncio.sleep(_CHECK_SECONDS)
            self._folder = await disk(partial(_current_folder, self._settings, self._folder))
            self.certificate.folder = self._folder.path


def _current_folder(settings: Settings, before: HostsDir) -> HostsDir:
    """Return the folder to which peerd should write now. It stays `before` while `config.toml` is unreadable."""
    try:
        read_config(settings.containerd_config, release_at(settings.containerd_socket))
    except ConfigUnreadable:
        return before
    return mirror_folder(settings)


def _log_start(results: Iterable[MirrorResult]) -> None:
    for result in results:
        if result.refusal is not None:
            log.warning("the hosts.toml of %s is left as it was: %s", result.name, result.refusal)
        elif result.outcome is not Outcome.UNCHANGED:
            log.info("the hosts.toml of %s: %s", result.name, result.outcome)


async def _check(watcher: MirrorWatcher, disk: _Disk) -> None:
    while True:
        await asyncio.sleep(_CHECK_SECONDS)
        for result in await disk(watcher.check):
            if result.refusal is not None:
                log.warning(
                    "another program changed the hosts.toml of %s, and peerd cannot be added again: %s",
                    result.name,
                    result.refusal,
                )
            else:
                log.warning("another program changed the hosts.toml of %s: peerd is its first host again", result.name)


class MirrorWatcher:
    """Maintains the `hosts.toml` files for `--hosts` while a node runs. All methods block."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._folder: HostsDir
        self._managed: ManagedList | None = None
        self._handled_stamps: _Stamps | None = None
        self._last_stamps: _Stamps | None = None

    def start(self, folder: HostsDir | None = None) -> list[MirrorResult]:
        """Write the `hosts.toml` files and the list of managed registries, and return the result for each file.

        `folder` is the folder to write to; by default, it is looked up.
        """
        self._folder = folder or mirror_folder(self._settings)
        results = manage_mirrors(self._settings, self._folder)
        self._write_list(RegistryName(one.name) for one in self._settings.hosts)
        return results

    def check(self) -> list[MirrorResult]:
        """Add peerd again to the files from which another program has removed it, once that program has finished.

        Returns a result for each file that was changed, or could not be changed.
        """
        if self._managed is not None and self._managed.is_replaced:
            self.close()  # For good, because `peerd hosts restore` can only notify the node that started last.
        if self._managed is None or not self._managed.registries():
            return []
        stamps = self._stamps()
        if stamps == self._handled_stamps:
            return []
        if stamps != self._last_stamps:
            self._last_stamps = stamps
            return []
        before = self._folder
        self._folder = _current_folder(self._settings, before)
        results = install_mirrors(self._settings, self._folder, only=self._should_repair)
        is_lost = self._managed.is_deleted or self._folder.path != before.path
        if is_lost and (remaining := self._managed.registries()):
            self._write_list(remaining)
        if all(one.outcome is not Outcome.INSTALLED for one in results):
            self._handled_stamps = stamps  # Otherwise, check again: more may have changed meanwhile.
        return [one for one in results if one.outcome not in (Outcome.UNCHANGED, Outcome.NOT_INSTALLED)]

    def close(self) -> None:
        """Stop watching the `hosts.toml` files. They stay as they are."""
        managed = self._managed
        self._managed = None
        if managed is not None:
            managed.close()

    def _write_list(self, registries: Iterable[RegistryName]) -> None:
        """Write the list of the registries whose `hosts.toml` files this node maintains.

        `peerd hosts restore` tells the node to leave a file alone by removing the registry from this list. So if the
        list cannot be written, the node maintains no files.
        """
        self.close()
        try:
            self._managed = ManagedList(self._folder.path, registries)
        except OSError as error:
            log.warning(
                "hosts.toml files in %s are not repaired if another program changes them: %s", self._folder.path, error
            )

    def _should_repair(self, registry: RegistryName) -> bool:
        """Return whether to add peerd to a registry's file again.

        The result is false if `peerd hosts restore` was run for the registry, or if another peerd, with a different
        URL, has added itself to the file.
        """
        managed = self._managed.registries() if self._managed else set()
        if registry not in managed:
            listed = {RegistryName(one.name) for one in self._settings.hosts}
            # Files that are needed only because of a managed `_default` are managed together with it.
            return registry not in listed and RegistryName(DEFAULT) in managed
        return not self._folder.names_other_node(registry, mirror_url(self._settings))

    def _stamps(self) -> _Stamps:
        """Return the path, inode, modification time and size of each file whose change may call for a repair.

        These are the registries' folders and their files, `config.toml` without its imports, and containerd's socket.
        The socket shows a restart, because containerd creates a new socket when it starts.
        """
        paths = [self._settings.containerd_config, self._settings.containerd_socket]
        for root in (self._folder.path, *self._folder.later):
            with suppress(OSError):
                for entry in filter(is_dir, root.iterdir()):
                    paths += (entry, *entry.iterdir())
        return frozenset(_stamped(paths))


def _stamped(paths: Iterable[Path]) -> Iterator[tuple[Path, int, int, int]]:
    for path in paths:
        with suppress(OSError):
            status = path.stat()
            yield path, status.st_ino, status.st_mtime_ns, status.st_size

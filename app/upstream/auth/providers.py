"""Runs the kubelet's credential provider plugins, and caches their passwords in memory.

A request to a registry uses the cached passwords (`Providers.cached`), and does not wait for a plugin. Waiting would
needlessly delay a pod's pull, which has its own password from the kubelet. If there is no current password, the plugin
runs in the background. Downloads that the node starts by itself (for `--keep-file` and preheats) have no client to
supply a password, so they first call `renew`, which waits for the plugins. The access check that follows a pod's pull
(`app.access.background.node_login`) also calls `renew`.

A provider may also match public images, for which its plugin may fail. So a failure is reported only for an image that
has needed a password.

In this module, `image` is `registry/repository`, as the kubelet passes it to plugins. `names` are alternative names of
one image, at a mirror and at the registry. The first name that any provider matches is used.
"""

import asyncio
import logging
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

from cachetools import TLRUCache, TTLCache

from app.concurrency.tasks import Tasks
from app.paths import is_dir, is_file
from app.upstream.auth.credentials import Credential
from app.upstream.auth.programs import ProgramFailed, output_of
from app.upstream.auth.provider_protocol import (
    Config,
    PluginResponse,
    Provider,
    cache_keys,
    credentials_for,
    registry_of,
)

_log = logging.getLogger(__name__)

RUN_SECONDS_MAX = 20.0
"""How long a plugin may run.

The kubelet allows a minute. This limit is shorter, because in an outage a hanging plugin delays the downloads for
`--keep-file`, and may delay the exit of the process.
"""

PAUSE_SECONDS = 5.0
"""After a plugin has failed for a registry, it is not run for that registry again for this many seconds.

Runs that are already queued are skipped too, so that a broken plugin is not started over and over.
"""

FAULT_SECONDS = 900.0
"""How long `Providers.faults` reports that a plugin has supplied no password. A successful run ends the report."""

CURRENT_SECONDS_MIN = 60.0
"""A new password is used for at least this long before a request to a registry makes the plugin run again.

This applies even if the plugin forbids caching, because the password must last for the many requests of one pull.
"""

EXPIRED_SECONDS = 3600.0
"""For how many seconds an expired password is still tried while the plugin has not supplied a new one.

A password expires at the end of the cache duration that the provider sets, but a download may take longer than that.
"""

_IMAGES_MAX = 1000
_SUFFIXES = (".json", ".yaml", ".yml")


@dataclass(frozen=True, slots=True)
class Provided:
    """The passwords that credential providers have supplied for an image.

    `are_current` is False if a provider matches the image, but its passwords are missing or expired. If upstream then
    denies a request, this node may still have access with a new password.
    """

    credentials: tuple[Credential, ...] = ()
    are_current: bool = True


@dataclass(frozen=True, slots=True)
class _Cached:
    """A plugin's cached response.

    Attributes:
        expires_at: when the cache duration ends. After that, `Providers.renew` runs the plugin again.
        current_until: when an ordinary request to a registry also makes the plugin run again. This is `expires_at`, but
            at least CURRENT_SECONDS_MIN after the response.
    """

    response: PluginResponse
    expires_at: float
    current_until: float


class _Plugin:
    """Runs one provider's program, and caches its responses.

    The runs happen one at a time, in a thread of their own, so that a hanging program holds up nothing else.
    """

    def __init__(self, provider: Provider, folder: Path, tasks: Tasks, clock: Callable[[], float]) -> None:
        self.provider = provider
        self.path = str(folder.absolute() / provider.name)
        self._tasks = tasks
        self._clock = clock
        self._thread = ThreadPoolExecutor(1, "credential-provider")
        self._turn = asyncio.Lock()
        self._runs: dict[str, asyncio.Task[None]] = {}
        self._cache = TLRUCache[str, _Cached](_IMAGES_MAX, lambda _, one, __: one.expires_at + EXPIRED_SECONDS, clock)
        self._paused: TTLCache[str, None] = TTLCache(_IMAGES_MAX, PAUSE_SECONDS, clock)
        self._failures: TTLCache[str, str] = TTLCache(_IMAGES_MAX, FAULT_SECONDS, clock)
        self.is_missing = False

    async def look_for_program(self) -> None:
        self.is_missing = await asyncio.to_thread(shutil.which, self.path) is None

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)

    def failure(self, image: str) -> str | None:
        """Return why the last finished run supplied no password for `image`; None if no such failure is known."""
        if (why := self._failures.get(registry_of(image))) is not None:
            return why
        is_empty = self.cached(image) is not None and not _passwords(image, [self])
        return "prints a response without a password" if is_empty else None

    def cached(self, image: str) -> _Cached | None:
        """Return the cached response for `image`, or None if there is none.

        Several responses may apply: for the image, for its registry, and for all images. An unexpired one is preferred.
        """
        found = filter(None, map(self._cache.get, cache_keys(image).values()))
        return min(found, key=lambda one: one.expires_at <= self._clock(), default=None)

    def is_current(self, image: str) -> bool:
        return (cached := self.cached(image)) is not None and self._clock() < cached.current_until

    def start_if_idle(self, image: str) -> None:
        """Start the plugin for `image`, unless it is already running or queued for any image.

        Clients can name any number of images, so their requests must not queue up runs.
        """
        if not self._runs:
            self.start(image)

    def start(self, image: str) -> asyncio.Task[None]:
        """Queue a run of the plugin for `image`, and return its task. An unfinished run for `image` is reused.

        The task waits for earlier runs, and then runs the program only if `is_due` is still true.
        """
        if image not in self._runs:
            self._runs[image] = self._tasks.create_task(self._renew(image), name=f"run {self.provider.name}")
        return self._runs[image]

    def is_due(self, image: str) -> bool:
        """Return whether the program should run, because the response for `image` is missing or expired.

        Returns False for PAUSE_SECONDS after the program has failed for the image's registry.
        """
        cached = self.cached(image)
        return registry_of(image) not in self._paused and (cached is None or cached.expires_at <= self._clock())

    async def _renew(self, image: str) -> None:
        try:
            async with self._turn:
                if self.is_due(image):
                    self._store(image, await self._run(image))
        except ProgramFailed as failure:
            self._paused[registry_of(image)] = None
            self._failures[registry_of(image)] = str(failure)
        finally:
            del self._runs[image]

    async def _run(self, image: str) -> PluginResponse:
        provider = self.provider
        command = [self.path, *provider.args]
        run = partial(output_of, command, provider.request(image), provider.variables, RUN_SECONDS_MAX)
        output = await asyncio.get_running_loop().run_in_executor(self._thread, run)
        try:
            return provider.response(output)
        except ValueError as error:
            raise ProgramFailed(f"prints no CredentialProviderResponse: {error}") from None

    def _store(self, image: str, response: PluginResponse) -> None:
        for outdated in cache_keys(image).values():
            self._cache.pop(outdated, None)
        now = self._clock()
        seconds = self.provider.cache_seconds(response)
        key = cache_keys(image)[response.cache_key_type] if seconds > 0 else image
        self._cache[key] = _Cached(response, now + seconds, now + max(seconds, CURRENT_SECONDS_MIN))
        self._failures.pop(registry_of(image), None)
        self.is_missing = False


class Providers:
    """The credential providers in `--credential-provider-config`. Without that option, there are none."""

    def __init__(self, plugins: Sequence[_Plugin], config_fault: str | None, clock: Callable[[], float]) -> None:
        self._plugins = plugins
        self._config_fault = config_fault
        self._needed: TTLCache[str, None] = TTLCache(_IMAGES_MAX, FAULT_SECONDS, clock)

    def __len__(self) -> int:
        return len(self._plugins)

    @classmethod
    @asynccontextmanager
    async def open(cls, config: Path | None, folder: Path | None, clock: Callable[[], float]) -> AsyncIterator[Self]:
        """Read the configuration once, as the kubelet does, and yield the providers. No plugin is run yet.

        Errors in the configuration are not raised, but reported by `faults`.
        """
        plugins = []
        config_fault = None
        with ExitStack() as stack:
            async with Tasks() as tasks:
                if config is not None and folder is not None:
                    try:
                        providers = await asyncio.to_thread(usable_providers, config)
                    except ValueError as error:
                        config_fault = str(error)
                    else:
                        plugins = [_Plugin(one, folder, tasks, clock) for one in providers]
                for plugin in plugins:
                    await stack.enter_context(closing(plugin)).look_for_program()
                yield cls(plugins, config_fault, clock)

    def faults(self) -> Iterator[str]:
        """Yield messages about errors in the setup, and about why needed passwords are missing.

        The messages never name a repository.
        """
        if self._config_fault is not None:
            yield self._config_fault
        for plugin in self._plugins:
            if plugin.is_missing:
                yield f"the plugin {plugin.path} is missing or not executable"
        yield from dict.fromkeys(fault for image in list(self._needed) for fault in self._faults_for(image))

    def _faults_for(self, image: str) -> Iterator[str]:
        _, plugins = self._matching([image])
        if _passwords(image, [plugin for plugin in plugins if plugin.is_current(image)]):
            return
        for plugin in plugins:
            if not plugin.is_missing and (why := plugin.failure(image)) is not None:
                yield f"no password for {registry_of(image)}: {plugin.path} {why}"

    def note_needed(self, names: Sequence[str]) -> None:
        """Record that an image needs a password that this node lacks, so that `faults` reports failed plugins."""
        image, plugins = self._matching(names)
        if plugins:
            self._needed[image] = None

    def identities(self, names: Sequence[str]) -> list[str]:
        """Return the `Provider.identity` of each provider that matches an image, whether its plugin works or not."""
        _, plugins = self._matching(names)
        return sorted(plugin.provider.identity for plugin in plugins)

    def cached(self, names: Sequence[str]) -> Provided:
        """Return the cached passwords for an image, without waiting for a plugin.

        Each matching plugin that is idle and has no current response is started in the background.
        """
        image, plugins = self._matching(names)
        if not plugins:
            return Provided()
        current = [plugin for plugin in plugins if plugin.is_current(image)]
        for plugin in plugins:
            if plugin not in current:
                plugin.start_if_idle(image)
        return Provided(_passwords(image, plugins), are_current=bool(_passwords(image, current)))

    async def renew(self, names: Sequence[str]) -> None:
        """Run the plugins that the kubelet would run for a pull now, and wait up to RUN_SECONDS_MAX for them."""
        image, plugins = self._matching(names)
        if runs := [plugin.start(image) for plugin in plugins if plugin.is_due(image)]:
            await asyncio.wait(runs, timeout=RUN_SECONDS_MAX)

    def _matching(self, names: Sequence[str]) -> tuple[str, list[_Plugin]]:
        for image in names:
            if plugins := [plugin for plugin in self._plugins if plugin.provider.covers(image)]:
                return image, plugins
        return "", []


def _passwords(image: str, plugins: Sequence[_Plugin]) -> tuple[Credential, ...]:
    cached = filter(None, (plugin.cached(image) for plugin in plugins))
    return credentials_for(image, (one.response for one in cached))


def usable_providers(path: Path) -> list[Provider]:
    """Return the providers that peerd can run, from the configuration file or directory at `path`.

    Providers that need a pod's service account token are skipped. Blocks on the disk. Raises ValueError if the
    configuration is unreadable or invalid, or if no provider remains.
    """
    try:
        files = [one for one in path.iterdir() if one.suffix in _SUFFIXES and is_file(one)] if is_dir(path) else [path]
        providers = [provider for file in sorted(files) for provider in _read(file).providers]
    except OSError as error:
        raise ValueError(f"{error.filename or path} cannot be read: {error.strerror}") from None
    if not providers:
        raise ValueError(f"{path} configures no provider")
    if skipped := ", ".join(one.name for one in providers if one.needs_pod):
        _log.warning("skipping credential providers that need a pod's service account token: %s", skipped)
    if usable := [one for one in providers if not one.needs_pod]:
        return usable
    raise ValueError(f"all providers in {path} need a pod's service account token, which peerd does not have")


def _read(file: Path) -> Config:
    try:
        return Config.parse(file.read_bytes())
    except ValueError as error:
        raise ValueError(f"{file} is not a CredentialProviderConfig: {error}") from None

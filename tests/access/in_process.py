"""Runs a node without peers in the test's own process, which takes a fraction of the time of `peerd serve`."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

from anyio.from_thread import BlockingPortal, start_blocking_portal

from app.assembly import running
from app.doctor.health import Health
from app.main import application
from app.server.handover import Handover, Inherited
from app.settings import Settings
from app.settings.loading import is_list, load_settings
from app.upstream.retry import RetryPolicy
from tests.support.nodes import NO_CONTAINERD, NO_HUB
from tests.support.ports import free_port
from tests.support.wire import Reply, Wire


class LocalNode:
    """A node on the event loop of another thread. Clients reach it through its listener."""

    def __init__(self, portal: BlockingPortal, settings: Settings) -> None:
        self.settings = settings
        self._portal = portal
        self._running = ExitStack()

    def start(self) -> None:
        node = running(self.settings, {}, application, inherited=Inherited(), handover=Handover(lambda: None))
        # Pauses between retries would take most of the time of a test with an outage.
        with patch("app.upstream.source.RetryPolicy", partial(RetryPolicy, deadline_seconds=0.0)):
            self._node = self._running.enter_context(self._portal.wrap_async_context_manager(node))

    def stop(self) -> None:
        self._running.close()

    def restart(self) -> None:
        """Keep only what is on the disk."""
        self.stop()
        self.start()

    def ask(self, target: str, *, method: str = "GET", headers: Mapping[str, str] | None = None) -> Reply:
        with Wire("127.0.0.1", self.settings.http_addr.port) as wire:
            return wire.ask(target, method=method, headers=headers)

    @property
    def health(self) -> Health:
        return self._node.health

    def metric(self, name: str, **labels: str) -> float:
        """The sum of a metric over all samples with these labels."""
        samples = (sample for family in self._node.metrics.registry.collect() for sample in family.samples)
        return sum(one.value for one in samples if one.name == name and labels.items() <= one.labels.items())


@contextmanager
def local_node(folder: Path, *options: str) -> Iterator[LocalNode]:
    """Run a node with these options of `peerd serve` within this block."""
    words = [
        *("--http-addr", f"127.0.0.1:{free_port()}"),
        *("--cache-dir", str(folder / "node")),
        *("--cache-min-free", "0"),
        *("--upstream-allow", "127.0.0.1:*"),
        *(() if "--hub" in options else NO_HUB),
        *NO_CONTAINERD,
        *options,
    ]
    with start_blocking_portal(backend_options={"use_uvloop": True}) as portal:
        node = LocalNode(portal, load_settings(_by_field(words), {}))
        node.start()
        try:
            yield node
        finally:
            node.stop()


def _by_field(words: list[str]) -> dict[str, object]:
    given: dict[str, list[str]] = {}
    for word in words:
        if word.startswith("--"):
            values = given.setdefault(word[2:].replace("-", "_"), [])
        else:
            values.append(word)
    fields = Settings.model_fields
    return {name: values if is_list(fields[name]) else (values or [True])[-1] for name, values in given.items()}

"""The real Ollama, and the models that it pulls."""

import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.containerd.network import Host
from tests.support.commands import completed
from tests.support.conda_programs import conda_folder
from tests.support.oci import Part, descriptor, document
from tests.support.ports import free_port
from tests.support.program import listening

MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
CONFIG = "application/vnd.docker.container.image.v1+json"
GGUF = "application/vnd.ollama.image.model"


def manifest_of(config: Part, layers: Sequence[Part]) -> bytes:
    return document(
        MANIFEST,
        config=descriptor(config.media_type, config.data),
        layers=[descriptor(one.media_type, one.data) for one in layers],
    )


@dataclass(frozen=True)
class Ollama:
    """A running `ollama serve`."""

    command: Sequence[str | Path]
    models: Path

    def pull(self, name: str) -> subprocess.CompletedProcess[str]:
        command = [*self.command, "pull", "--insecure", name]
        return completed(command, timeout=120)

    def has(self, blobs: Mapping[str, bytes]) -> bool:
        """Whether Ollama has these bytes under their digests."""
        return all(
            (self.models / "blobs" / digest.replace(":", "-")).read_bytes() == data for digest, data in blobs.items()
        )


@contextmanager
def running_ollama(folder: Path, host: Host | None = None, around: Sequence[str] = ()) -> Iterator[Ollama]:
    """Run Ollama within this block, on `host` or on loopback. `around` are words before its server's command."""
    port, address = free_port(), host.address if host else "127.0.0.1"
    variables = [f"HOME={folder}", f"OLLAMA_HOST={address}:{port}", "OLLAMA_NO_CLOUD=1", f"PATH={os.defpath}"]
    command = ["env", "-i", *variables, str(conda_folder("ollama") / "ollama")]
    with listening("ollama", [*around, *command, "serve"], folder, port, host):
        yield Ollama(host.command(*command) if host else command, folder / ".ollama" / "models")

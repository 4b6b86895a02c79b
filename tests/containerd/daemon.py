"""A real containerd with its own folders and socket."""

import contextlib
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.containerd.network import Host
from tests.containerd.releases import Programs, containerd_1
from tests.support.commands import completed
from tests.support.needs import need_root
from tests.support.oci import hash_of
from tests.support.program import freeze
from tests.support.waiting import wait_until

CALL_SECONDS_MAX = 120.0

_CONFIG = """\
version = {version}
root = "{folder}/root"
state = "{folder}/state"
disabled_plugins = {disabled}
imports = ["{folder}/conf.d/*.toml"]
[grpc]
address = "{folder}/sock"
"""
_CRI_1 = """\
[plugins."io.containerd.grpc.v1.cri".registry]
config_path = "{hosts_dir}"
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "overlayfs"
{images}
"""
_CRI_2 = """\
[plugins."io.containerd.cri.v1.images".registry]
config_path = "{hosts_dir}"
[plugins."io.containerd.cri.v1.images"]
snapshotter = "overlayfs"
{images}
"""
_CRI_PLUGIN = "io.containerd.grpc.v1.cri"
# It would listen on the same socket in each containerd of this machine.
_NRI_PLUGIN = "io.containerd.nri.v1.nri"
# It would create /opt/containerd.
_OPT_PLUGIN = "io.containerd.internal.v1.opt"


class Containerd:
    """One containerd. Its folders have a short path, because the path of a socket may have at most 107 bytes.

    Args:
        host: where it and its clients run; None for the host of the test.
        hosts_dir: its folder of mirror files for pulls by a kubelet; None to disable the CRI plugin.
        programs: of one release; None for Debian's.
        images: further settings for pulls by a kubelet, as lines of TOML.
        parent: where its folders are created; None for the folder of temporary files.
    """

    namespace = "k8s.io"

    def __init__(
        self,
        host: Host | None = None,
        hosts_dir: Path | None = None,
        *,
        programs: Programs | None = None,
        images: str = "",
        parent: Path | None = None,
    ) -> None:
        need_root()
        self.programs = programs or containerd_1()
        self.folder = Path(tempfile.mkdtemp(prefix="peerd-ctd-", dir=parent))
        self.socket = self.folder / "sock"
        self.content_dir = self.folder / "root" / "io.containerd.content.v1.content"
        self.config = self.folder / "config.toml"
        self._host = host
        self._log = self.folder / "log"
        self._process: subprocess.Popen[bytes] | None = None
        version, cri = (3, _CRI_2) if self.programs.release.major >= 2 else (2, _CRI_1)
        self.configure(cri.format(hosts_dir=hosts_dir, images=images) if hosts_dir else "", version=version)

    def configure(self, cri: str, *, version: int) -> None:
        """Write `config.toml` with these sections of the CRI plugin, or disable the plugin if there are none.

        Files in `conf.d` are imported.
        """
        disabled = [_NRI_PLUGIN, _OPT_PLUGIN] if cri else [_NRI_PLUGIN, _OPT_PLUGIN, _CRI_PLUGIN]
        self.config.write_text(_CONFIG.format(version=version, folder=self.folder, disabled=disabled) + cri)

    def config_without_files(self) -> Path:
        """A copy of `config.toml` whose content folder is missing, as in a pod that does not mount it.

        Call it before `start`, or a node reports that the file is newer than containerd.
        """
        copy = self.folder / "without-files.toml"
        copy.write_text(self.config.read_text().replace(str(self.content_dir.parent), str(self.folder / "absent")))
        return copy

    def start(self) -> None:
        # In a mount namespace, so that its mounts disappear when it and its containers have ended.
        command = self._command_on_host("unshare", "--mount", "--", "containerd", "--config", self.config)
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", "--", *command],
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self.programs.environ,
            )
        wait_until(self._responds, "containerd's start", pause=0.05, explain=self.log)

    @property
    def pid(self) -> int:
        """The process ID of the running daemon."""
        assert self._process is not None
        return self._process.pid

    def _responds(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, f"containerd did not start; its log says:\n{self.log()}"
        return self.socket.exists() and self.ctr("version", check=False).returncode == 0

    def stop(self, with_signal: signal.Signals = signal.SIGTERM) -> None:
        if self._process is not None:
            self._process.send_signal(with_signal)
            self._process.wait(20)
            self._process = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let containerd do nothing within this block."""
        assert self._process is not None
        freeze(self._process.pid)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self.stop(signal.SIGKILL)
        with contextlib.suppress(OSError):
            shutil.rmtree(self.folder)

    def ctr(self, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run containerd's client, which also pulls images."""
        result = completed(self._ctr(arguments), timeout=CALL_SECONDS_MAX, env=self.programs.environ)
        if check and result.returncode != 0:
            pytest.fail(f"ctr {' '.join(map(str, arguments))}: {result.stderr}\ncontainerd:\n{self.tail()}")
        return result

    def begin(self, *arguments: object) -> subprocess.Popen[str]:
        """Start the same without waiting for its end."""
        return subprocess.Popen(
            self._ctr(arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            text=True,
            env=self.programs.environ,
        )

    def import_image(self, archive: Path) -> None:
        self.ctr("images", "import", "--no-unpack", archive)

    def create_container(self, image: str) -> str:
        """Create a container without starting it. Returns its ID."""
        identity = f"container-{time.monotonic_ns()}"
        self.ctr("containers", "create", image, identity, "true")
        return identity

    def remove_images(self) -> None:
        """Remove all images, and the blobs that no other image needs."""
        names = self.ctr("images", "ls", "-q").stdout.split()
        if names:
            self.ctr("images", "rm", "--sync", *names)

    def blobs(self) -> set[str]:
        """Digests of the complete blobs, as containerd lists them."""
        return set(self.ctr("content", "ls", "-q").stdout.split())

    def blob_file(self, digest: object) -> Path:
        algorithm, _, hexadecimal = str(digest).partition(":")
        return self.content_dir / "blobs" / algorithm / hexadecimal

    def rotten_blobs(self) -> list[str]:
        """Names of files whose bytes do not match the digest in the name."""
        files = (self.content_dir / "blobs/sha256").iterdir()
        return [file.name for file in files if hash_of(file) != f"sha256:{file.name}"]

    def log(self) -> str:
        """The whole log so far."""
        return self._log.read_text(errors="replace")

    def tail(self) -> str:
        """The end of the log."""
        return self.log()[-3000:]

    def _ctr(self, arguments: tuple[object, ...]) -> list[str | Path]:
        return self._command_on_host("ctr", "-a", self.socket, "-n", self.namespace, *map(str, arguments))

    def _command_on_host(self, *command: str | Path) -> list[str | Path]:
        return self._host.command(*command) if self._host else list(command)

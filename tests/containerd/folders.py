"""containerd's folders of configuration: their content, and what containerd and a node read from them."""

import stat
import subprocess
from collections.abc import Mapping
from pathlib import Path

from app.settings import Settings, load_settings
from tests.support.commands import completed

MIRROR_URL = "https://127.5.0.1:61000"
"""The mirror listener of a node with the default `--http-addr`."""

Tree = dict[str, tuple[int, bytes | str | None]]
CRI_PLUGIN, IMAGES_PLUGIN = "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"


def write_files(root: Path, files: Mapping[str, str | bytes]) -> None:
    """Write files by path, with their folders. A path that ends with a slash is a folder."""
    for name, data in files.items():
        path = root / name
        if name.endswith("/"):
            path.mkdir(parents=True, exist_ok=True)
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data.encode() if isinstance(data, str) else data)


def snapshot(root: Path) -> Tree:
    """All files below a folder, with mode and bytes, or the target of a symbolic link."""
    found: Tree = {}
    for path in root.rglob("*"):
        status = path.lstat()
        content: bytes | str | None = None
        if stat.S_ISLNK(status.st_mode):
            content = str(path.readlink())
        elif stat.S_ISREG(status.st_mode):
            content = path.read_bytes()
        found[str(path.relative_to(root))] = (status.st_mode, content)
    return found


def settings_for(folder: Path, *hosts: str, config: Path = Path("/nonexistent"), **options: str) -> Settings:
    """The settings of a node with this `--hosts-dir` and these `--hosts`, on a machine without containerd."""
    paths = {"hosts_dir": str(folder), "containerd_config": str(config), "containerd_socket": "/nonexistent"}
    return load_settings({"hosts": hosts, **paths, **options}, {})


def mirrored(folder: Path) -> set[str]:
    return {path.parent.name for path in folder.glob("*/hosts.toml") if MIRROR_URL in path.read_text()}


def two_folders(tmp_path: Path, *names: str) -> Settings:
    """The options of a node whose containerd searches two empty folders, `first` and `second`."""
    first, second, config = tmp_path / "first", tmp_path / "second", tmp_path / "config.toml"
    first.mkdir()
    second.mkdir()
    config.write_text(
        f'version = 2\n[plugins."io.containerd.grpc.v1.cri".registry]\nconfig_path = "{first}:{second}"\n'
    )
    return settings_for(first, *names, config=config)


def dump_config(binary: str, path: Path) -> subprocess.CompletedProcess[str]:
    """The settings that containerd reads from a file. It runs in /, like a service.

    Only its default file may be missing, and only if no option names that file.
    """
    option = [] if path == Path("/etc/containerd/config.toml") else ["--config", path]
    command = [binary, *option, "config", "dump"]
    return completed(command, timeout=30, cwd="/")


def flip(file: Path) -> None:
    """Flip a bit in the middle of a file, in place."""
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    with file.open("r+b") as opened:
        opened.write(data)

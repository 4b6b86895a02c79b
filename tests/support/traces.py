"""Keeps programs from leaving files on the machine, and from meeting its own Docker, containerd or Podman."""

import os
from pathlib import Path

_SCRIPT = """\
set -eu
resolver=$(cat /etc/resolv.conf || true)
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
: >/run/hosts
mount --bind /etc/hosts /run/hosts
for folder in $0; do
    mkdir -p "/run/scratch$folder/upper" "/run/scratch$folder/work"
    mount -t overlay -o "lowerdir=$folder,upperdir=/run/scratch$folder/upper,workdir=/run/scratch$folder/work" overlay "$folder"
    if [ "$folder" = /etc ]; then
        # These two are often links into /run, or mounts, which an overlay does not show.
        rm -f /etc/resolv.conf
        echo "$resolver" >/etc/resolv.conf
        mount --bind /run/hosts /etc/hosts
    fi
done
exec "$@"
"""


def discarding_changes(*folders: str) -> list[str]:
    """Words before a command of root: it gets an empty /run, and its changes in these folders end with it.

    The process keeps its ID. Other users cannot write there, so they need no words.
    """
    if os.geteuid() != 0:
        return []
    return ["unshare", "--mount", "sh", "-c", _SCRIPT, " ".join(folders)]


def with_home(folder: Path) -> dict[str, str]:
    """Environment variables of a program whose settings and caches belong in `folder`, not in the user's home."""
    return os.environ | {"XDG_CONFIG_HOME": str(folder / "config"), "XDG_CACHE_HOME": str(folder / "cache")}

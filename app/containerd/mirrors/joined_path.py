"""The single path that containerd's transfer service makes of several mirror folders.

From 2.1 on, containerd pulls by its transfer service unless a setting such as `discard_unpacked_layers` prevents that.
The service treats `config_path` as one folder. The default of 2.2 and newer,
"/etc/containerd/certs.d:/etc/docker/certs.d", becomes the folder `certs.d` in `/etc/containerd/certs.d:/etc/docker`
(containerd's issue 12808). That folder does not exist, so containerd uses no mirror, and logs nothing. peerd creates a
symbolic link with this path, which leads to the folder that it writes to.
"""

import os
from collections.abc import Sequence
from pathlib import Path


def joined_path(folders: Sequence[Path]) -> Path:
    """The path for these folders, which are those of `config_path` in their order."""
    return Path(":".join(map(str, folders)))


def link_joined_path(folder: Path, later: Sequence[Path]) -> None:
    """Make the path for `folder` and the `later` folders a link to `folder`, unless it exists. Raises OSError."""
    path = joined_path([folder, *later])
    if later and not os.path.lexists(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(_target(folder, path))


def unlink_joined_paths(folder: Path) -> None:
    """Remove all such links to `folder`, and the folders that were made for them. Raises OSError.

    The links are removed whatever followed `folder` in `config_path`. Links that administrators made usually have an
    absolute target, and stay.
    """
    for root in [path for path in folder.parent.iterdir() if path.name.startswith(f"{folder.name}:")]:
        links = [path for path in root.rglob("*") if path.is_symlink() and path.readlink() == _target(folder, path)]
        for path in links:
            path.unlink()
            for created in path.parents:
                if any(created.iterdir()):
                    break
                created.rmdir()
                if created == root:
                    break


def _target(folder: Path, name: Path) -> Path:
    """A relative target, which is valid wherever the folder above both is mounted."""
    return Path(os.path.relpath(folder, name.parent))

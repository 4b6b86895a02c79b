"""Finds the folders with the resource limits of this process (cgroups(7))."""

from pathlib import Path


def cgroup_folders(controller: str, root: Path) -> list[Path]:
    """Return the folders of the process's cgroups and their ancestors, for a controller such as "memory".

    The result covers both versions of cgroups, whose files have different names. Some folders may not exist, because a
    container may see only its own cgroup, at the top of the hierarchy. `root` is the folder that contains `proc` and
    `sys`.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    folders = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(path.lstrip("/"))
            folders += [root / "sys/fs/cgroup" / controllers / one for one in (group, *group.parents)]
    return folders

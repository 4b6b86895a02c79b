"""Counts a node's resources that can leak."""

from collections.abc import Callable

from tests.containerd.processes import kinds, open_files, resident_bytes, threads
from tests.support.nodes import Node


def used_resources(node: Node) -> dict[str, int]:
    """The node's current use of resources."""
    pid = node.program.pid
    files = kinds(open_files(pid))
    return {
        "files": files.total() - files["socket"],
        "sockets": files["socket"],
        "threads": threads(pid),
        "tasks": int(node.metric("peerd_tasks")),
        "MiB": resident_bytes(pid) >> 20,
    }


def wait_for_stable_resources(node: Node, count: Callable[[Node], dict[str, int]] = used_resources) -> dict[str, int]:
    """The use of resources once it no longer changes."""
    history = [count(node)]

    def unchanged() -> bool:
        history.append(count(node))
        return len(history) > 10 and history[-10:] == history[-1:] * 10

    node.program.wait_until(unchanged, "not changing its resources")
    return history[-1]

"""Paths of the containerd that the kubelet uses, in each Kubernetes distribution."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from app.paths import exists

USUAL_SOCKET: Final = "/run/containerd/containerd.sock"
USUAL_CONFIG: Final = "/etc/containerd/config.toml"
USUAL_ROOT: Final = "/var/lib/containerd"

_SOCKETS: Final = {
    "/var/lib/rancher/k3s/agent/etc/containerd/config.toml": "/run/k3s/containerd/containerd.sock",
    "/var/lib/rancher/rke2/agent/etc/containerd/config.toml": "/run/k3s/containerd/containerd.sock",
    "/etc/k0s/containerd.toml": "/run/k0s/containerd.sock",
    "/var/snap/microk8s/current/args/containerd.toml": "/var/snap/microk8s/common/run/containerd.sock",
    # Talos runs a second containerd for its own services, which has the usual configuration file.
    "/etc/cri/containerd.toml": USUAL_SOCKET,
}
"""The containerd socket of each distribution, by the path of its configuration file.

A distribution is recognised by its configuration file, because the socket does not exist until containerd starts.
"""

_ROOTS: Final = {
    "/var/lib/rancher/k3s/agent/etc/containerd/config.toml": "/var/lib/rancher/k3s/agent/containerd",
    "/var/lib/rancher/rke2/agent/etc/containerd/config.toml": "/var/lib/rancher/rke2/agent/containerd",
    "/etc/k0s/containerd.toml": "/var/lib/k0s/containerd",
    "/var/snap/microk8s/current/args/containerd.toml": "/var/snap/microk8s/common/var/lib/containerd",
}
"""containerd's data folder in each distribution, by the path of its configuration file.

The table is needed because these distributions may pass the folder on containerd's command line, and then the
configuration file does not contain it.
"""


def find_socket() -> str:
    """Return the containerd socket of the distribution that is installed on this node, or else the usual socket."""
    return next((socket for config, socket in _SOCKETS.items() if _exists(config)), USUAL_SOCKET)


def find_config(given: Mapping[str, Any]) -> str:
    """Return the configuration file of the containerd whose socket is `given["containerd_socket"]`."""
    at = str(given.get("containerd_socket"))
    return next((config for config, socket in _SOCKETS.items() if socket == at and _exists(config)), USUAL_CONFIG)


def socket_for(config: Path) -> str:
    """Return the socket that containerd uses if its configuration file, at `config`, does not set one."""
    return _SOCKETS.get(str(config), USUAL_SOCKET)


def root_for(config: Path) -> str:
    """Return the data folder that containerd uses if its configuration file, at `config`, does not set one."""
    return _ROOTS.get(str(config), USUAL_ROOT)


def _exists(config: str) -> bool:
    """Return whether a distribution's configuration file exists.

    After a permission error, the file is assumed to exist, because k3s and RKE2 have it in a folder that only root can
    open.
    """
    try:
        return exists(Path(config))
    except PermissionError:
        return True

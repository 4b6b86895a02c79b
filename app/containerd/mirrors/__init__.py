"""Adds peerd to containerd's `hosts.toml` files, adds it again if it is removed, and restores the original files."""

from app.containerd.mirrors.certificate import ca_file
from app.containerd.mirrors.hosts_dir import HostsDir
from app.containerd.mirrors.hosts_toml import HostsTomlRefused, node_url
from app.containerd.mirrors.install import (
    MirrorResult,
    former_folders,
    install_mirrors,
    mirror_folder,
    mirror_url,
    mirrored_registries,
    restore_mirrors,
    search_path,
)
from app.containerd.mirrors.lookup import RegistryName, entry_of, joined_path, unused_files
from app.containerd.mirrors.servers import registry_hosts, registry_tls
from app.containerd.mirrors.watcher import NodeMirrors

__all__ = [
    "HostsDir",
    "HostsTomlRefused",
    "MirrorResult",
    "NodeMirrors",
    "RegistryName",
    "ca_file",
    "entry_of",
    "former_folders",
    "install_mirrors",
    "joined_path",
    "mirror_folder",
    "mirror_url",
    "mirrored_registries",
    "node_url",
    "registry_hosts",
    "registry_tls",
    "restore_mirrors",
    "search_path",
    "unused_files",
]

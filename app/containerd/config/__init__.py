"""Reads containerd's own configuration, as the running release does."""

from app.containerd.config.config_toml import (
    DEFAULT_MIRROR_FOLDERS,
    USUAL_MIRROR_FOLDER,
    ConfigUnreadable,
    ContainerdConfig,
    is_missing,
    plugin_section,
    read_config,
)
from app.containerd.config.version import Release, VersionUnknown, release_at, version_at

__all__ = [
    "DEFAULT_MIRROR_FOLDERS",
    "USUAL_MIRROR_FOLDER",
    "ConfigUnreadable",
    "ContainerdConfig",
    "Release",
    "VersionUnknown",
    "is_missing",
    "plugin_section",
    "read_config",
    "release_at",
    "version_at",
]

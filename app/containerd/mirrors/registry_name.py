"""The name of a registry in `--hosts`, and the folder in which containerd looks for its mirror file.

containerd's rules (`remotes/docker/config/hosts.go` and `config_unix.go`, `hostDirectory` and `hostPaths`; the same in
1.6 and 2.x): of `<host>_<port>_`, `<host>:<port>` and `_default`, it reads the first folder that exists, and no other.
"""

import re
from dataclasses import dataclass
from typing import Self

from app import docker_hub
from app.settings.values import JoinTarget, parse_registry_name

DEFAULT = "_default"
"""The name for all registries without their own folder."""

_PORT_IN_FOLDER = re.compile(r"(?P<host>.+)_(?P<port>[0-9]{1,5})_")


@dataclass(frozen=True, slots=True)
class RegistryName:
    """`host`, `host:port`, `[IPv6]:port` or `_default`, as `parse_registry_name` accepts it.

    It is safe as the name of a folder.
    """

    text: str

    @classmethod
    def of_folder(cls, name: str) -> Self | None:
        """The registry to which a folder of this name belongs, if any."""
        if port := _PORT_IN_FOLDER.fullmatch(name):
            name = f"{port['host']}:{port['port']}"
        try:
            parse_registry_name(name)
        except ValueError:
            return None
        return cls(name)

    @property
    def folders(self) -> tuple[str, ...]:
        """Names of the registry's folders, in the order in which containerd looks for them, without `_default`."""
        colon = self.text.rfind(":")
        if colon <= 0:
            return (self.text,)
        # containerd takes the last colon for that of the port, even in an IPv6 address without one.
        return (f"{self.text[:colon]}_{self.text[colon + 1 :]}_", self.text)

    @property
    def new_folder(self) -> str:
        """The name for a new folder."""
        return self.text if self.text.endswith("]") else self.folders[0]

    @property
    def server(self) -> str | None:
        """The URL of the registry itself, as containerd would choose it; None if containerd must choose.

        `_default` is for many registries, and one server would receive the requests for all of them. For a registry on
        this machine, containerd chooses between https and http by rules that differ between its releases.
        """
        if self.text == DEFAULT or JoinTarget.parse(self.text).at(443).is_loopback:
            return None
        return docker_hub.URL if self.text == docker_hub.NAME else f"https://{self.text}"

    def __str__(self) -> str:
        return self.text

"""The hosts at which containerd looks for the images of one registry.

`app.containerd` reads them from the mirror files, and `app.upstream` asks them.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class RegistryHost:
    """A mirror, or the registry itself.

    Attributes:
        api: the URL below which it has its repositories; None for the registry at its usual URL.
        pulls: whether it is asked at all.
        resolves: whether it is also asked for tags.
        headers: for each request to it. They may be credentials.
    """

    api: str | None = None
    pulls: bool = True
    resolves: bool = True
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)


@dataclass(frozen=True, slots=True)
class RegistryHosts:
    """The hosts of a registry.

    Attributes:
        in_order: as containerd tries them. The last one is the file's `server`.
        problems: why hosts may be missing, as sentences for the log.
    """

    in_order: tuple[RegistryHost, ...] = (RegistryHost(),)
    problems: tuple[str, ...] = ()

"""The TLS settings of one registry.

`app.containerd` reads them from the mirror files, and `app.upstream` applies them.
"""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class RegistryTls:
    """How containerd secures its connections for a registry, including those to the token server and to blob stores.

    Attributes:
        ca: files of certificate authorities to trust, in addition to the system's.
        client: pairs of certificate and key files, which may be the same file.
        skip_verify: whether any certificate is accepted.
        may_be_plain: whether to use plain HTTP if the registry itself does not speak TLS.
        problems: why settings may be missing, as sentences for the log.
    """

    ca: tuple[Path, ...] = ()
    client: tuple[tuple[Path, Path], ...] = ()
    skip_verify: bool = False
    may_be_plain: bool = False
    problems: tuple[str, ...] = ()

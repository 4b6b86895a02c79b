"""Servers with at most one image, which stand in for peerd, for a cache and for the registry itself."""

import ssl
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from app.containerd.mirrors.certificate import MirrorCertificate, key_file, new_key
from tests.support.fake_registry import FakeRegistry, Login
from tests.support.oci import OciImage
from tests.support.origin import Origin


@contextmanager
def serving(
    image: OciImage | None,
    repository: str = "test/app",
    *,
    root: str = "/v2/",
    tls: ssl.SSLContext | None = None,
    address: str = "127.0.0.1",
    port: int = 0,
) -> Iterator[Origin]:
    """Serve an image with the tag v1 to all clients within this block. Repositories are below `root`."""
    with Origin.running(tls, address=address, port=port, refuses_tls=True) as origin:
        if image is not None:
            FakeRegistry(origin, login=Login.NONE, root=root).push(repository, image)
        yield origin


def serving_as_peerd(
    hosts_dir: Path, image: OciImage | None, repository: str = "test/app"
) -> AbstractContextManager[Origin]:
    """Serve an image in the place of peerd's mirror listener, with its key in `hosts_dir`."""
    key_file(hosts_dir, "127.0.0.1").write_text(new_key("127.0.0.1"))
    return serving(image, repository, tls=MirrorCertificate(hosts_dir, "127.0.0.1").context())

"""Clients, and upstreams with private content: a registry with two users, and a blob store with signed URLs."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.access.world import basic
from tests.support.blob_store import BlobStore, running_blob_store
from tests.support.registry import AUTHORIZATION, HTPASSWD, Registry

# `htpasswd -nbBC 4 colleague another`.
_COLLEAGUE = "colleague:$2y$04$peerdpeerdpeerdpeerdpO6YB1bLmqJunVRw9tDq3r.vMjXbwGKpm\n"


CLIENTS: Mapping[str, str | None] = {
    "no credential": None,
    "a user": AUTHORIZATION,
    "another user": basic("colleague", "another"),
    "a user with a wrong password": basic("colleague", "wrong"),
    "an invalid token": "Bearer made-up",
}


def headers_of(client: str) -> dict[str, str]:
    """The headers that this client sends."""
    credential = CLIENTS[client]
    return {} if credential is None else {"Authorization": credential}


def set_access(registry: Registry, *, colleague: bool) -> None:
    """Add or remove the second user of a registry with passwords. distribution reads the file again if it is newer."""
    htpasswd = registry.folder / "htpasswd"
    before = htpasswd.stat().st_mtime_ns
    htpasswd.write_text(HTPASSWD + (_COLLEAGUE if colleague else ""))
    os.utime(htpasswd, ns=(before + 2_000_000_000, before + 2_000_000_000))


@dataclass(frozen=True)
class SignedStore:
    """nginx with signed URLs.

    As in Azure's SAS, `sig` and `sv` are the signature, which is not part of the cache key.
    """

    store: BlobStore
    folder: Path

    def sign(self, name: str, signature: str) -> str:
        """Create a URL of a file, which is valid until its signature is revoked."""
        (self.folder / "signatures" / signature).touch()
        return self.url(name, signature)

    def url(self, name: str, signature: str) -> str:
        return f"{self.store.url}/{name}?sv=2024-01-01&sig={signature}"

    def revoke(self, signature: str) -> None:
        (self.folder / "signatures" / signature).unlink()

    def put(self, name: str, data: bytes) -> None:
        (self.store.files / name).write_bytes(data)

    def asked(self, url: str) -> int:
        """The number of requests for exactly this URL so far."""
        return sum(f"{self.store.url}{line.target}" == url for line in self.store.log())


@contextmanager
def running_signed_store(folder: Path) -> Iterator[SignedStore]:
    """Run a store with signed URLs within this block."""
    (folder / "signatures").mkdir()
    with running_blob_store(folder, rules=f"if (!-f {folder}/signatures/$arg_sig) {{ return 403; }}") as store:
        yield SignedStore(store, folder)

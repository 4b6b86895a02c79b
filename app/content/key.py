"""Content keys: the names under which chunks are cached and shared.

Two requests share chunks if their keys are equal, and a key that begins with a digest may also use verified content
with that digest. So the choice of the key decides whether one client could make peerd serve wrong data to another:

- Content that was verified has its digest as the key. `app.access` decides which clients may read it.
- Until the whole content is verified, its chunks cannot be trusted, and any client can put a digest into a URL of its
  own server. So the key is the digest *and the upstream host*, and only clients that name the same host share chunks.
- Content that a model hub gives only to some clients keeps a private key, even after it was verified. Requests for the
  same digest at another host do not find it.
- For a URL without a known digest, the key is a hash of the URL and of the file's validator (usually its ETag), so a
  changed file gets a new key. Query parameters that only sign the URL or limit its validity are left out.
- If the URL's path has a digest and the ETag is a different hash, the key includes the size instead of the query.
- If the ETag is a hash, the key leaves out `x-id=GetObject`, which only some of Amazon's SDKs add.
- A server may send each of its users other bytes under the same URL and validator. The key then includes the user.
- A client may run its own server, and let it claim the digest of another client's content. So the key for content from
  such a server is a hash of the digest together with the server's host or URL. The client then cannot get the other
  client's content from the cache.

Keys name the folders of the cache, and a rolling upgrade shares chunks by them. Both depend on how keys spell digests
and validators (docs/development/design.md, Formats).
"""

import hashlib
from dataclasses import dataclass
from typing import Self

from app.content.digest import Digest
from app.content.signatures import canonical_url
from app.content.url_digest import digest_in_path
from app.content.validator import Validator


@dataclass(frozen=True, slots=True)
class ContentKey:
    """The key under which chunks are cached and shared. Nodes exchange and hash its `text`."""

    text: str

    @classmethod
    def of_digest(cls, digest: Digest) -> Self:
        """Return the key for content that is known to hash to `digest`, or must be verified to do so."""
        return cls(str(digest))

    @classmethod
    def of_unverified(cls, digest: Digest, host: str) -> Self:
        """Return the key for unverified content that has this digest according to `host`."""
        return cls(f"{digest}@{host.lower()}")

    @classmethod
    def of_private(cls, digest: Digest, host: str) -> Self:
        """Return the key for content that the model hub at `host` serves only to some clients.

        A client cannot produce this key by naming another host, because `!` cannot occur in a host or registry.
        """
        return cls(f"{digest}@!{host.lower()}")

    @classmethod
    def apart(cls, digest: Digest, source: str) -> Self:
        """Return the key for content that must come from the host or URL `source`, and from no other server.

        The key does not begin with the digest, so a cached copy with the same digest from elsewhere is not used.
        """
        return cls("url:" + hashlib.sha256(f"{digest} {source.lower()}".encode()).hexdigest())

    @classmethod
    def of_url(cls, url: str, validator: Validator, encoding: str | None = None) -> Self:
        """Return the key for the version of `url` that `validator` identifies, in the given `Content-Encoding`."""
        text = f"{canonical_url(url)}\n{validator}" + (f"\n{encoding}" if encoding else "")
        return cls("url:" + hashlib.sha256(text.encode()).hexdigest())

    @classmethod
    def of_any_query(cls, url: str, validator: Validator, size: int | None, encoding: str | None = None) -> Self | None:
        """Return a key that ignores the query, for a blob in a store that signs its URLs in an unknown way.

        The result is None unless all of these conditions hold:

        - The URL has query parameters besides known signatures.
        - The URL's path ends with a digest.
        - `size` is known.
        - The ETag identifies the bytes (`Validator.is_unique`), and does not contain the digest from the path.

        Ignoring the query is then safe: if another query selects other bytes, the ETag differs, and so does the key. An
        ETag that contains the digest gives no such guarantee, because the server may have taken it from the path.
        """
        base, _, unknown_query = canonical_url(url).partition("?")
        digest = digest_in_path(url)
        if not unknown_query or size is None or digest is None:
            return None
        if not validator.is_unique or digest.hex in str(validator).lower():
            return None
        return cls("url:" + hashlib.sha256(f"{base}?\n{validator}\n{size}\n{encoding or ''}".encode()).hexdigest())

    @classmethod
    def of_alike(cls, url: str, validator: Validator, size: int | None, encoding: str | None = None) -> Self | None:
        """Return a key that ignores the parts of the query of `url` that are known not to affect the file.

        The first case that applies decides:

        - If `of_any_query` returns a key, that key is used. It ignores the whole query.
        - If the query has `x-id=GetObject` and the ETag identifies the bytes, the key ignores that parameter.
        - Otherwise the result is None.
        """
        if (shared := cls.of_any_query(url, validator, size, encoding)) is not None:
            return shared
        base, _, query = canonical_url(url).partition("?")
        rest = "&".join(pair for pair in query.split("&") if pair != "x-id=GetObject")
        return cls.of_url(f"{base}?{rest}", validator, encoding) if rest != query and validator.is_unique else None

    @property
    def next_copy(self) -> ContentKey:
        """The key under which the file is downloaded again if the cached copy under this key is damaged."""
        return ContentKey(f"{self.impersonal}~{hashlib.sha256(f'after {self.text}'.encode()).hexdigest()[:32]}")

    def personal(self, fingerprint: str) -> ContentKey:
        """Return a key for one user's own copy of this file. `fingerprint` is the hash of the user's credential."""
        return ContentKey(f"{self.text}~{hashlib.sha256(f'{self.text} {fingerprint}'.encode()).hexdigest()[:32]}")

    @property
    def impersonal(self) -> ContentKey:
        """The key from which `personal` or `next_copy` derived this key, or else this key itself."""
        return ContentKey(self.text.partition("~")[0])

    @property
    def names_digest(self) -> bool:
        """Whether the key begins with a digest, so that verified content with that digest may provide the chunks."""
        return not self.text.startswith("url:")

    @property
    def is_promoted(self) -> bool:
        """Whether the content will be stored under its bare digest, without a host, once it is verified."""
        return self.names_digest and "@!" not in self.text

    def __str__(self) -> str:
        return self.text


def common_name(key: str) -> str:
    """Return the text of a key without its host, which is the same before and after digest verification.

    For example, `sha256:ab…@ghcr.io` becomes `sha256:ab…`. Nodes coordinate the download of a blob under this name, so
    that it does not matter which of them have already verified the blob.
    """
    return key.partition("@")[0]

"""Finds the parameters of a URL that only sign it or limit its validity, for the schemes of common blob stores.

Two URLs that differ only in their signatures are the same file, so a new signature does not cause a second download. A
registry's blob store needs no entry here if its paths contain the digest (`ContentKey.of_any_query`).

Do not change the tables here, `canonical_url` or `named_url`. Cached files and facts about access are stored under
hashes of the unsigned URL, so nodes would no longer find them. To support a new scheme, put it into a separate table
and derive an additional content key from it, as `ContentKey.of_alike` does. Continue to look up the old key too.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import unquote_plus, urlsplit

from app.content.url_digest import digest_in_path


@dataclass(frozen=True, slots=True)
class _Scheme:
    """One way to sign URLs. Parameter names are in lower case, because SDKs spell them differently.

    Attributes:
        proof: the parameters that every URL with this signature has. If one is missing, the rest may belong to the
            application and not to a signature.
        others: further parameters that do not affect the content.
        prefix: the prefix of further parameters that do not affect the content, or None.
        shared: whether URLs that differ only in a signature of this scheme share one record of the file's current
            version (see `named_url`).
    """

    proof: frozenset[str]
    others: frozenset[str]
    prefix: str | None
    shared: bool

    def parameters(self, present: frozenset[str]) -> frozenset[str]:
        """Return the parameters in `present` that belong to this scheme.

        The result is empty if any parameter in `proof` is missing.
        """
        if not self.proof <= present:
            return frozenset()
        begin_alike = (name for name in present if self.prefix is not None and name.startswith(self.prefix))
        return (self.proof | self.others) & present | frozenset(begin_alike)


def _scheme(proof: str, others: str = "", *, prefix: str | None = None, shared: bool = False) -> _Scheme:
    return _Scheme(frozenset(proof.split()), frozenset(others.split()), prefix, shared)


_SCHEMES = (
    # Azure: https://learn.microsoft.com/rest/api/storageservices/create-user-delegation-sas, "Construct a SAS" tables.
    _scheme(
        "sig sv", "se sp sr st spr sip skoid sktid skt ske sks skv saoid suoid scid si ss srt sdd ses", shared=True
    ),
    # AWS Signature Version 4, also of Cloudflare R2, MinIO and Ceph; Google Cloud Storage V4.
    _scheme("x-amz-signature", prefix="x-amz-", shared=True),
    _scheme("x-goog-signature", prefix="x-goog-", shared=True),
    # CloudFront: "Using signed URLs", canned and custom policy.
    _scheme("signature key-pair-id", "expires policy", shared=True),
    # AWS Signature Version 2, Google Cloud Storage V2, Huawei OBS.
    _scheme("awsaccesskeyid signature expires", "x-amz-security-token"),
    _scheme("googleaccessid signature expires"),
    _scheme("accesskeyid signature expires", "x-obs-security-token"),
    # Alibaba OSS: "Include a V1 signature in a URL", where x-oss-ac-* limits the clients' addresses; V2 and V4, without
    # a prefix, because x-oss-process changes the response.
    _scheme("ossaccesskeyid signature expires", "security-token", prefix="x-oss-ac-"),
    _scheme(
        "x-oss-signature x-oss-expires",
        "x-oss-signature-version x-oss-credential x-oss-access-key-id x-oss-date x-oss-additional-headers "
        "x-oss-security-token",
    ),
    # Tencent COS.
    _scheme(
        "q-signature q-ak",
        "q-sign-algorithm q-sign-time q-key-time q-header-list q-url-param-list x-cos-security-token",
    ),
    # Google Cloud CDN: "Using signed URLs", for one URL or for a prefix.
    _scheme("keyname signature expires", "urlprefix"),
)
_SHARED = tuple(scheme for scheme in _SCHEMES if scheme.shared)

# Parameters that change the response under any scheme.
_SELECTS_BYTES = re.compile(r"snapshot|versionid|partnumber|response-.*")


def canonical_url(url: str) -> str:
    """Return `url` without the parameters that only sign it or limit its validity.

    The scheme and host become lower case, and a `#fragment` is removed. Everything else stays the same, including the
    order of the parameters.
    """
    return _without(url, _SCHEMES)


def named_url(url: str) -> str:
    """Return the form of `url` under which nodes remember the file's current version.

    Only the signatures of schemes with `_Scheme.shared` are removed. Other signatures remain in the result, so each new
    signature causes a request to the blob store, even with `--consent cluster`.
    """
    return _without(url, _SHARED)


def is_signed(url: str) -> bool:
    """Return whether `url` has a complete signature of a known scheme, or has a query and a digest in its path."""
    if urlsplit(url).query and digest_in_path(url) is not None:
        return True
    return _without(url, _SCHEMES) != _without(url, ())


def _without(url: str, schemes: Iterable[_Scheme]) -> str:
    parts = urlsplit(url)
    pairs = parts.query.split("&") if parts.query else []
    names = [unquote_plus(pair.partition("=")[0]).lower() for pair in pairs]
    present = frozenset(name for name in names if not _SELECTS_BYTES.fullmatch(name))
    signing = frozenset[str]().union(*(scheme.parameters(present) for scheme in schemes))
    query = "&".join(pair for pair, name in zip(pairs, names, strict=True) if name not in signing)
    return f"{parts.scheme.lower()}://{parts.netloc.lower()}{parts.path}" + (f"?{query}" if query else "")

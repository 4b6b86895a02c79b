"""The errors that peerd's packages share, grouped by what the caller can do about them.

`PeerdError` and its subclasses form this tree:

    PeerdError
    ├── SourceError                     another source may still have the bytes
    │   ├── SourceUnavailable           refused, timed out, busy, or does not have the bytes after all
    │   ├── FetchDeferred               the fetch was postponed or cut short; a new fetch may succeed
    │   ├── TooManyConnections          upstream is busy with other transfers of this node
    │   ├── SourceLied                  wrong checksum, digest, length or position; counts against the source
    │   └── RangesUnsupported           the source can only be read from the beginning
    ├── ContentError                    no source can help
    │   ├── ContentUnknown              neither upstream nor a peer has it (404)
    │   │   └── UnknownWithoutLogin     the request lacked a login that containerd may have
    │   ├── ContentChanged              upstream has a new version, so the started response cannot be completed
    │   ├── DigestMismatch              the complete content does not match its digest
    │   ├── NotCached                   no room for a download
    │   └── Unobtainable                all sources failed; retry later
    ├── UpstreamError                   upstream denied the request or failed, or must not be asked
    │   ├── UpstreamDenied              401, 403: it requires another credential
    │   │   ├── UpstreamBlocked         the 403 of a firewall or a CDN, which says nothing about the credential
    │   │   ├── LoginWanted             a challenge that containerd should answer with its pull secret
    │   │   ├── LoginDenied             the login itself was denied, which may concern other repositories too
    │   │   └── NodeNotLoggedIn         the node's credential provider had no current password
    │   ├── UpstreamUnavailable         no usable response; other clients may get one
    │   │   ├── UpstreamLimited         429: a rate limit
    │   │   ├── UpstreamDown            no connection, no response, or 5xx: an outage
    │   │   │   ├── PageInsteadOfToken  a token server sends a page
    │   │   │   └── UpstreamUnresolved  DNS gives no address
    │   │   ├── UpstreamRejected        another 4xx, such as 400 for an expired signature
    │   │   └── UpstreamUntrusted       its certificate is not trusted
    │   └── UpstreamForbidden           this node's own policy forbids requests to this host
    │       └── NotForPods              `--pod-hosts` does not list the host
    ├── RangeNotSatisfiable             416 (RFC 9110, section 15.5.17)
    └── BadRequest                      the client sent an invalid digest, name, URL or reference

`app/routes/error_responses.py` maps these errors to statuses and error documents. A message says what failed and where,
with numbers, and what happens next. It must never contain a credential, a signature or a URL's query.
"""

from typing import Self

NODE_CREDENTIAL_ADVICE = "give the node a credential with --registry-auth, which lets every pod pull what it opens"
"""The advice that error responses and the doctor give if upstream denies a request. If you reword it, retain the
warning that every pod can then pull the images that the node's credential can access."""


class PeerdError(Exception):
    """Base of the errors with which a request for content can fail.

    `why_not_served` is set if upstream has failed, and says why the client could not be served without it. Every client
    may read that text.
    """

    why_not_served: str | None = None


class SourceError(PeerdError):
    """One source failed; another may succeed."""


class SourceUnavailable(SourceError):
    """The source refused, timed out, is busy, or does not have the bytes after all."""


class FetchDeferred(SourceError):
    """The fetch was postponed or cut short, for example because the sources are busy. This is no failure.

    A client that needs the bytes starts a new fetch, and the prefetcher tries again after a pause of at least
    `pause_seconds`.
    """

    def __init__(self, message: str, *, pause_seconds: float = 0.0) -> None:
        super().__init__(message)
        self.pause_seconds = pause_seconds


class TooManyConnections(SourceError):
    """Upstream responded with 429 or 503 and gave no reason, while it was sending other responses to this node."""


class SourceLied(SourceError):
    """The source sent a wrong checksum, digest, length or position."""


class RangesUnsupported(SourceError):
    """The source ignores `Range`, so it can only be read from the beginning."""


class ContentError(PeerdError):
    """The request has failed, and trying another source would not help."""


class ContentUnknown(ContentError):
    """Upstream responds with 404 or may not be asked, and no peer has the content."""


class UnknownWithoutLogin(ContentUnknown):
    """Upstream responded with 404 to a request that lacked a login, so the content may exist.

    The node's credential provider had no current password (see `NodeNotLoggedIn`), or a mirror did not get its headers
    from `hosts.toml`.
    """


class ContentChanged(ContentError):
    """Upstream has replaced the version that is being read."""


class DigestMismatch(ContentError):
    """The complete content does not match its digest."""


class NotCached(ContentError):
    """A download did not stay in the cache, for lack of room."""


class Unobtainable(ContentError):
    """The content cannot be obtained now, usually because all sources failed. A later retry may help.

    `of_upstream` is upstream's own error, if that is known.
    """

    of_upstream: UpstreamError | None = None


class Overloaded(Unobtainable):
    """Nodes respond so late that the client cannot wait for them. The work goes on, so the client should ask again."""


class Starved(ContentUnknown):
    """This node lacks CPU time, and leaves a layer to containerd. The response is a 404."""


class UpstreamError(PeerdError):
    """Upstream denied the request or failed, or must not be asked."""


class UpstreamDenied(UpstreamError):
    """Upstream responded with 401 or 403.

    Attributes:
        status: upstream's own status.
        challenge: its `WWW-Authenticate`, if any.
        redirected_to: the other registry that has denied the request, if a redirect has led there.
    """

    def __init__(
        self, message: str, *, status: int, challenge: str | None = None, redirected_to: str | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.challenge = challenge
        self.redirected_to = redirected_to


class UpstreamBlocked(UpstreamDenied):
    """A firewall or a CDN has responded with 403 in place of the registry.

    Clients get that status. But the response says nothing about the client's credential, so the access check treats it
    like a 429 and not as a denial.
    """


class LoginWanted(UpstreamDenied):
    """A registry wants a token, and the client should be asked for its pull secret first. This denies nobody."""


class LoginDenied(UpstreamDenied):
    """A token server has denied a login, or a registry without one has responded to a password with 401."""


class NodeNotLoggedIn(UpstreamDenied):
    """Upstream denied a request while the node's credential provider had no current password.

    The client's request fails. But the error does not count as a denial of the node's credential, which upstream may
    accept once the provider has a current password.
    """

    @classmethod
    def after(cls, denial: UpstreamDenied) -> Self:
        """Return `denial` as this error, with the same status and challenge."""
        message = f"{denial}; peerd has no current password from the kubelet's credential provider"
        return cls(message, status=denial.status, challenge=denial.challenge)


class UpstreamUnavailable(UpstreamError):
    """Upstream gives this node no usable response. Only the subclass `UpstreamDown` counts as an outage.

    Attributes:
        retry_after_seconds: how long to wait before a retry, if upstream or this node is busy; otherwise None.
    """

    def __init__(self, message: str, *, retry_after_seconds: float | None = None) -> None:
        super().__init__(message)
        self.retry_after_seconds = retry_after_seconds


class UpstreamLimited(UpstreamUnavailable):
    """Upstream has responded with 429. `was_sent` is False if the request was held back because of an earlier 429."""

    def __init__(self, message: str, *, retry_after_seconds: float | None = None, was_sent: bool = False) -> None:
        super().__init__(message, retry_after_seconds=retry_after_seconds)
        self.was_sent = was_sent


class UpstreamDown(UpstreamUnavailable):
    """Upstream has an outage, as far as this node can tell: no address, no connection, no response, or status 5xx."""


class PageInsteadOfToken(UpstreamDown):
    """A registry's token server has responded with an HTML page, as during maintenance."""


class UpstreamUnresolved(UpstreamDown):
    """The DNS server does not respond, or has no address for `host`."""

    def __init__(self, message: str, *, host: str) -> None:
        super().__init__(message)
        self.host = host


class UpstreamRejected(UpstreamUnavailable):
    """Upstream responded with a 4xx that no other error covers, such as 400 for an expired signature.

    Upstream may be rejecting the credential with this status, so the error does not count as an outage.
    """


class UpstreamUntrusted(UpstreamUnavailable):
    """Upstream's certificate is not trusted. The problem is logged once, and not for each request that fails.

    `has_expired` says that nothing else is wrong with the certificate. No client can reach upstream then, whereas
    containerd may well trust a CA that peerd lacks.
    """

    def __init__(self, message: str, *, has_expired: bool = False) -> None:
        super().__init__(message)
        self.has_expired = has_expired


class UpstreamForbidden(UpstreamError):
    """This node's policy (`--upstream-allow`, `--hosts`, private addresses) forbids requests to this host.

    Attributes:
        reason: a label value for the metric `peerd_upstream_refused_total`: `scheme`, `host`, `address`, `userinfo`,
            or `redirect` for a login at a token server without TLS.
    """

    def __init__(self, message: str, *, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class NotForPods(UpstreamForbidden):
    """A pod's request needs a host that `--pod-hosts` does not list."""


class RangeNotSatisfiable(PeerdError):
    """The requested range is outside the content.

    Attributes:
        size: size of the content in bytes, for `Content-Range: bytes */<size>`.
    """

    def __init__(self, size: int) -> None:
        super().__init__(f"the requested range is outside the content, which has {size} bytes")
        self.size = size


class BadRequest(PeerdError):
    """The client sent an invalid request.

    Attributes:
        code: the OCI error code under `/v2` (distribution-spec, Error Codes).
    """

    def __init__(self, message: str, *, code: str = "UNSUPPORTED") -> None:
        super().__init__(message)
        self.code = code


class TooManyJobs(Exception):
    """A job, such as a preheat, cannot start because the maximum number of jobs is running."""


def anew(error: PeerdError) -> PeerdError:
    """Return a copy of a stored error, to be raised in its place.

    If the stored error itself were raised, its traceback would keep the frames of each caller alive, and with them the
    object that stores the error.
    """
    copy = type(error).__new__(type(error), *error.args)
    copy.__dict__.update(error.__dict__)
    return copy


def os_error_of(error: BaseException | None) -> OSError | None:
    """Return the connection error or timeout that has caused an error, or None."""
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__
    return error


def without_frames[Error: BaseException](error: Error) -> Error:
    """Remove the traceback and the causes from an error that will be stored, and return the error.

    A traceback keeps its stack frames alive, and so the files that their variables refer to would stay open.
    """
    cause: BaseException | None = error
    while cause is not None:  # Each error of the chain may be in a reference cycle with its own frames.
        cause.__traceback__ = None
        earlier = cause.__cause__ or cause.__context__
        cause.__cause__ = cause.__context__ = None
        cause = earlier
    return error

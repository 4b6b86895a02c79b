"""TLS settings for upstreams: which certificates are trusted, and which client certificate this node presents.

All requests trust the system's CAs and those of `--upstream-ca`. Requests for a registry, including those to its token
server and its blob stores, also have the settings that containerd has for this registry.
"""

import asyncio
import codecs
import re
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from weakref import WeakValueDictionary

from cachetools import LRUCache

from app.concurrency.reloading import Reloading
from app.http1 import TlsSocket
from app.paths import is_file
from app.settings.registry_hosts import RegistryTls
from app.upstream.policy.url import Origin, RegistryAt

ReadRegistryTls = Callable[[str, str, int], RegistryTls]
"""Returns the TLS settings for a registry, given its name and the host and port at which it is reached. May block."""

# RFC 7468, section 5.1, and the two labels that OpenSSL also writes. Text between the blocks is a comment.
_CERTIFICATE = re.compile(r"-----BEGIN ((?:X509 |TRUSTED )?CERTIFICATE)-----(.*?)-----END \1-----", re.DOTALL)
# The first byte of a DER certificate: an ASN.1 SEQUENCE.
_DER = b"\x30"
# The ciphers are Python's defaults, plus those with a SHA-1 MAC, which Go offers too. At security level 1, OpenSSL 3
# accepts the same as Go: RSA keys of 1024 bits or more, but no SHA-1 or MD5 signatures. Older OpenSSL releases would
# accept SHA-1 signatures at that level.
_SECURITY_LEVEL = 1 if ssl.OPENSSL_VERSION_INFO >= (3,) else 2
_CIPHERS = f"ECDHE+AESGCM:ECDHE+CHACHA20:ECDHE+AES:DHE+AES:!aNULL:!eNULL:!aDSS:!AESCCM:@SECLEVEL={_SECURITY_LEVEL}"
# Maximum number of servers for which the choice of a client certificate is remembered. Clients can name any server.
_REMEMBERED_MAX = 256


@dataclass(eq=False)
class ClientTls:
    """The SSL contexts that were built from one set of TLS settings.

    Go presents the client certificate whose issuer the server asks for. Python does not reveal which issuers the server
    asks for, so the certificates are tried in turn.

    Attributes:
        contexts: one context for each client certificate, or a single context without a certificate.
        may_be_plain: whether to use plain HTTP if the registry itself does not speak TLS.
        problems: sentences for the log about files that could not be used.
    """

    contexts: Sequence[ssl.SSLContext]
    may_be_plain: bool = False
    problems: Sequence[str] = ()
    _turns: LRUCache[Origin, int] = field(default_factory=lambda: LRUCache(_REMEMBERED_MAX))

    def context_for(self, server: Origin) -> ssl.SSLContext:
        """Return the context with the client certificate to try next at `server`."""
        return self.contexts[self._turns.get(server, 0)]

    def rejected(self, server: Origin, context: ssl.SSLContext) -> None:
        """Record that `server` may have rejected the client certificate of `context`, so that the next one is tried."""
        self._turns[server] = (self.contexts.index(context) + 1) % len(self.contexts)


class Trust:
    """The TLS settings of all upstreams. A registry's settings are reloaded when their files change.

    The constructor blocks on the disk, and raises ValueError if `ca` is unusable. The system's many CAs take longer to
    load, so they are loaded in the background, and a node's start does not wait for them.

    Args:
        ca: `--upstream-ca`.
        read: returns the settings of a registry.
        executor: reads the files. It must have a single thread.
        clock: returns the time in seconds.
    """

    def __init__(
        self, ca: Path | None, read: ReadRegistryTls, executor: Executor, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._read = read
        try:
            added = [] if ca is None else _add_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ca)
        except (OSError, ValueError) as error:
            raise ValueError(f"--upstream-ca {ca} cannot be used: {_cause(error)}") from error
        self._authorities = executor.submit(lambda: _in_system_folders() + added)
        self._usual = executor.submit(lambda: _client_tls(RegistryTls(), self._authorities.result()))
        self._followed = Reloading(self._load, executor, clock)
        # Contexts are reused as long as the settings and the bytes of their files are the same. A context takes a MiB
        # of memory, and a new context cannot use the existing connections.
        self._loaded: WeakValueDictionary[tuple[RegistryTls, tuple[bytes | None, ...]], ClientTls]
        self._loaded = WeakValueDictionary()

    async def for_registry(self, registry: RegistryAt | None) -> ClientTls:
        """Return the TLS settings for requests on behalf of `registry`, or the default settings if it is None."""
        if not self._usual.done():
            await asyncio.shield(asyncio.wrap_future(self._usual))
        return (registry and await self._followed.get(registry)) or self._usual.result()

    def _load(self, registry: RegistryAt) -> ClientTls:
        settings = self._read(registry.name, registry.origin.host, registry.origin.port)
        if not registry.is_pull:
            settings = replace(settings, client=())
        if settings == RegistryTls():
            return self._usual.result()
        files = [*settings.ca, *(file for pair in settings.client for file in pair)]
        key = settings, tuple(map(_bytes_if_readable, files))
        tls = self._loaded[key] = self._loaded.get(key) or _client_tls(settings, self._authorities.result())
        return tls


def _client_tls(settings: RegistryTls, authorities: Sequence[str | bytes]) -> ClientTls:
    """Build the contexts for `settings`. Unusable files are skipped, and reported in `problems`. Blocks."""
    problems = dict.fromkeys(settings.problems)

    def new_context() -> ssl.SSLContext:
        context = _new_context(authorities)
        if settings.skip_verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        for file in settings.ca:
            try:
                _add_authorities(context, file)
            except (OSError, ValueError) as error:
                problems[f"containerd's CA file {file} cannot be used: {_cause(error)}"] = None
        return context

    contexts = []
    for certificate, key in settings.client:
        context = new_context()
        try:
            context.load_cert_chain(certificate, key, password=b"")  # Otherwise OpenSSL asks at the terminal.
        except (OSError, ValueError) as error:
            cause = _cause(error)
            if isinstance(error, ssl.SSLError):
                cause = "expected a certificate and its own unencrypted key, in PEM"
            problems[f"containerd's client certificate {certificate} with the key {key} cannot be used: {cause}"] = None
        else:
            contexts.append(context)
    return ClientTls(contexts or [new_context()], settings.may_be_plain, list(problems))


def _new_context(authorities: Iterable[str | bytes]) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs and `authorities`, and verifies chains as Go does. Blocks."""
    context = ssl.create_default_context()
    context.sslsocket_class = TlsSocket
    # Python's flags differ between its releases. In Go (`Certificate.Verify`), a chain may end at any trusted
    # certificate, even the server's own, and CAs need neither a key usage nor key identifiers.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_ciphers(_CIPHERS)
    context.set_alpn_protocols(["http/1.1"])
    _trusted(context, authorities)
    return context


def _add_authorities(context: ssl.SSLContext, file: Path) -> list[str | bytes]:
    """Make `context` trust the certificates in `file`, and return them.

    Raises OSError if the file is unreadable, and ValueError if it has no valid certificate.
    """
    if added := _trusted(context, _certificates(file.read_bytes())):
        return added
    raise ValueError("it contains no valid certificate; expected PEM (-----BEGIN CERTIFICATE-----) or DER")


def _trusted(context: ssl.SSLContext, certificates: Iterable[str | bytes]) -> list[str | bytes]:
    """Make `context` trust the valid `certificates`, and return those. Invalid certificates are skipped, as in Go."""
    added = []
    for certificate in certificates:
        with suppress(ssl.SSLError, TypeError):  # TypeError: the text is not ASCII.
            context.load_verify_locations(cadata=certificate)
            added.append(certificate)
    return added


def _certificates(data: bytes) -> Iterator[str | bytes]:
    """Yield the certificates in the bytes of a CA file, in a form that OpenSSL reads: PEM text or DER bytes."""
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "latin-1"
    blocks = _CERTIFICATE.findall(data.decode(encoding, errors="replace"))
    for label, body in blocks:
        # OpenSSL requires each label at the start of a line.
        yield "\n".join([f"-----BEGIN {label}-----", *body.split(), f"-----END {label}-----\n"])
    if not blocks and data.startswith(_DER):
        yield data


def _in_system_folders() -> list[str | bytes]:
    """Return the CA certificates that are in the system's CA folder (`SSL_CERT_DIR`), but not in its CA file. Blocks.

    Go reads all files in that folder, but OpenSSL reads only the files that are named by a hash. Loading the rest makes
    peerd trust the same CAs as containerd.
    """

    def certificates_of(file: Path) -> Iterator[str | bytes]:
        return _certificates(_bytes_if_readable(file) or b"")

    paths = ssl.get_default_verify_paths()
    found: set[str | bytes] = set()
    with suppress(OSError):
        files = Path(paths.capath).iterdir() if paths.capath else ()
        found.update(one for file in files if is_file(file) for one in certificates_of(file))
    return list(found.difference(certificates_of(Path(paths.cafile)) if paths.cafile else ()))


def _bytes_if_readable(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError, ValueError:
        return None


def _cause(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)

"""A TLS socket whose failure cannot break other connections.

OpenSSL keeps a queue of errors for each thread. Python leaves a system error, such as a broken pipe, in that queue. The
thread's next TLS operation that would block then fails with this error, on any connection
(https://github.com/python/cpython/issues/148594).
"""

import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import wraps

_UNUSED_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _leaving_no_error[**P, T](operation: Callable[P, T]) -> Callable[P, T]:
    @wraps(operation)
    def call(*arguments: P.args, **options: P.kwargs) -> T:
        try:
            return operation(*arguments, **options)
        except ssl.SSLError:
            raise
        except OSError:
            with suppress(ssl.SSLError):  # Python empties the queue whenever it raises this error.
                _UNUSED_CONTEXT.set_ciphers("none")
            raise

    return call


class TlsSocket(ssl.SSLSocket):
    """The `sslsocket_class` for each context with which a node wraps sockets."""

    do_handshake = _leaving_no_error(ssl.SSLSocket.do_handshake)
    read = _leaving_no_error(ssl.SSLSocket.read)
    send = _leaving_no_error(ssl.SSLSocket.send)

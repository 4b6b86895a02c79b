"""Replaces `peerd` in tests: lets the fork server run the command, forwards signals, and ends as it does.

It imports only C modules, so that it starts in some milliseconds. `tests/support/forked.py` installs it.
"""

import _signal
import _socket
import os
import sys

FORWARDED = (_signal.SIGHUP, _signal.SIGINT, _signal.SIGQUIT, _signal.SIGTERM)


def launch() -> None:
    folder = os.path.dirname(__file__)
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    server.connect(f"{folder}/socket")
    pid = int(server.recv(32))
    if not pid:
        server.close()
        for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them, and exec would pass that on.
            _signal.signal(number, _signal.SIG_DFL)
        executable = os.readlink(f"{folder}/executable")
        os.execv(executable, [executable, *sys.argv[1:]])

    def forward(number: int, _: object) -> None:
        try:  # noqa: SIM105 - contextlib takes time to import
            os.kill(pid, number)
        except ProcessLookupError:
            pass

    for number in FORWARDED:
        _signal.signal(number, forward)
    with open("/proc/self/comm", "w") as name:
        name.write(f"runs as {pid}")
    streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
    server.sendmsg([b"\0".join(map(os.fsencode, sys.argv))], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
    code = int(server.recv(32))
    if code < 0:
        if -code != _signal.SIGKILL:
            _signal.signal(-code, _signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    launch()

"""Imports peerd once, and forks for each command: `python fork_server.py LISTENER_FD [--late-threads]`.

A launcher (`launcher.py`) connects. The server forks a supervisor, which forks the command's process and reports its
exit code. That process takes on the launcher's streams, environment, folder, limits, capabilities, and mount and
network namespaces. If the launcher differs in anything else, it starts the real executable instead.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import logging
import os
import pkgutil
import random
import resource
import secrets
import select
import signal
import socket
import struct
import sys
from pathlib import Path

_PR_SET_PDEATHSIG, _PR_CAPBSET_DROP, _PR_SET_NO_NEW_PRIVS = 1, 24, 38
_CAPABILITY_VERSION_3 = 0x20080522
_PIDFD_OPEN = 434
_READ_AT_START = (
    *(b"PYTHONPATH", b"PYTHONHASHSEED", b"PYTHONIOENCODING", b"PYTHONWARNINGS", b"PYTHONPROFILEIMPORTTIME"),
    *(b"LC_ALL", b"LD_PRELOAD"),
)
_IMPORTED_ON_FIRST_USE = (
    *("app.kubernetes.api", "anyio._backends._asyncio", "uvicorn.lifespan.off"),
    *("_strptime", "grpc._channel", "rich._emoji_codes"),
)
_VALIDATED = (
    ("app.cache.layout", "Meta"),
    ("app.content.manifest_document", "BlobDescriptor"),
    ("app.content.manifest_document", "Platform"),
    ("app.content.names", "Resolution"),
)
"""What nearly each node reads or writes as JSON, apart from the documents of calls."""
_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def pidfd_open(pid: int) -> int:
    """As `os.pidfd_open`, which conda-forge's Python lacks."""
    descriptor = _libc.syscall(_PIDFD_OPEN, pid, 0)
    _checked(min(descriptor, 0))
    return descriptor


class _Process:
    """What /proc shows of a process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.folder = Path(f"/proc/{pid}")
        lines = (self.folder / "status").read_text().splitlines()
        self.status = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
        variables = (self.folder / "environ").read_bytes().split(b"\0")
        self.environ = {name: value for name, _, value in (one.partition(b"=") for one in variables if one)}

    def namespace(self, kind: str) -> str:
        return os.readlink(self.folder / "ns" / kind)

    def fixed(self) -> list[object]:
        """What a forked process cannot change."""
        return [
            *(self.namespace(kind) for kind in ("user", "pid", "uts")),
            *(self.status[name] for name in ("Uid", "Gid", "Groups")),
            *(self.environ.get(name) for name in _READ_AT_START),
        ]


def _compute_once() -> None:
    """Fill the memories that each process would fill on first use. That would be half of a node's start."""
    routing = importlib.import_module("fastapi.routing")
    for router in importlib.import_module("app.api.routers").routers:
        for route in router.routes:
            routing._extract_endpoint_context(route.endpoint)  # This parses the function's source.
    importlib.import_module("app.settings").Settings.model_rebuild()
    calls = importlib.import_module("app.peer_rpc.calls")
    kinds = [getattr(importlib.import_module(module), name) for module, name in _VALIDATED]
    for call in vars(calls).values():
        if type(call) is calls.Call:
            importlib.import_module("starlette.routing").compile_path(call.path)
            kinds += [call.request, call.response]
    for kind in kinds:
        importlib.import_module("app.content.json_text")._adapter(kind)


def _load() -> None:
    # As `peerd serve` sets them before it imports gRPC.
    os.environ.update(GRPC_VERBOSITY="ERROR", GRPC_ENABLE_FORK_SUPPORT="0")
    # Or each forked command would load its lazy imports again.
    sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("app."))
    commands = importlib.import_module("app.cli.commands")
    for module in pkgutil.iter_modules(commands.__path__, "app.cli.commands."):
        importlib.import_module(module.name)
    for name in ("peerd", "app.main", *_IMPORTED_ON_FIRST_USE):
        importlib.import_module(name)
    _compute_once()
    gc.freeze()


def _delay_threads() -> None:
    log = logging.getLogger("late_threads")
    importlib.import_module("late_threads").switch_on(lambda seconds: log.debug("delaying a thread by %.3f s", seconds))


class _RandomValues:
    """What modules have drawn during their import. Each process needs its own.

    The server searches for them, because a forked process would copy each page that it looks at.
    """

    def __init__(self) -> None:
        token = sys.modules["app.upstream.auth.token"].THIS_PROCESS
        modules = [module for name, module in sys.modules.items() if name.startswith(("app.", "peerd_gossip."))]
        values = [(module, key, value) for module in modules for key, value in vars(module).items()]
        self._generators = [value for _, _, value in values if type(value) is random.Random]
        self._tokens = [(module, key) for module, key, value in values if value is token]

    def renew(self) -> None:
        for generator in self._generators:
            generator.seed()
        token = secrets.token_hex()
        for module, key in self._tokens:
            setattr(module, key, token)


def _fork() -> int:
    """Like `os.fork`, but the kernel kills the child when the parent ends."""
    parent = os.getpid()
    child = os.fork()
    if child == 0:
        _checked(_libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0))
        if os.getppid() != parent:
            os._exit(1)
    return child


def _supervise(connection: socket.socket, child: int) -> None:
    """Report the child's exit code. Returns early if the launcher ends."""
    events = select.poll()
    events.register(connection, select.POLLRDHUP)
    events.register(pidfd_open(child), select.POLLIN)
    if connection.fileno() not in dict(events.poll()):
        connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def _become(launcher: _Process, server: _Process, connection: socket.socket) -> None:
    """Make this process what the launcher would be after executing peerd."""
    with connection:
        connection.send(b"%d" % os.getpid())
        words, streams, _, _ = socket.recv_fds(connection, 1 << 18, 3)
    if not words:  # The launcher was killed.
        os._exit(1)
    sys.argv = [os.fsdecode(word) for word in words.split(b"\0")]
    _take_streams(streams, unbuffered=bool(launcher.environ.get(b"PYTHONUNBUFFERED")))
    os.environb.clear()
    os.environb.update(launcher.environ)
    os.umask(int(launcher.status["Umask"], 8))
    for limit in {getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")}:
        resource.setrlimit(limit, resource.prlimit(launcher.pid, limit))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for kind in ("net", "mnt"):
        if launcher.namespace(kind) != server.namespace(kind):
            with (launcher.folder / "ns" / kind).open() as namespace:
                _checked(_libc.setns(namespace.fileno(), 0))
    os.chdir(launcher.folder / "cwd")
    _take_capabilities(launcher, server)


def _take_streams(streams: list[int], *, unbuffered: bool) -> None:
    for number, (name, stream) in enumerate(zip(("stdin", "stdout", "stderr"), streams, strict=True)):
        os.dup2(stream, number)
        os.close(stream)
        errors = "backslashreplace" if name == "stderr" else "surrogateescape"
        file = open(number, "w" if number else "r", encoding="utf-8", errors=errors, closefd=False)  # noqa: SIM115
        file.reconfigure(line_buffering=unbuffered or name == "stderr" or file.isatty())  # type: ignore[attr-defined]
        setattr(sys, name, file)
        setattr(sys, f"__{name}__", file)


def _take_capabilities(launcher: _Process, server: _Process) -> None:
    """See capabilities(7)."""
    dropped = int(server.status["CapBnd"], 16) & ~int(launcher.status["CapBnd"], 16)
    for number in range(dropped.bit_length()):
        if dropped >> number & 1:
            _checked(_libc.prctl(_PR_CAPBSET_DROP, number, 0, 0, 0))
    sets = [int(launcher.status[name], 16) for name in ("CapEff", "CapPrm", "CapInh")]
    halves = struct.pack("6I", *(one >> shift & 0xFFFFFFFF for shift in (0, 32) for one in sets))
    _checked(_libc.capset(struct.pack("Ii", _CAPABILITY_VERSION_3, 0), halves))
    if launcher.status["NoNewPrivs"] == "1":
        _checked(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))


def _serve(listener: socket.socket) -> None:
    """Accept launchers forever. Returns only in the process of a command."""
    server = _Process(os.getpid())
    random_values = _RandomValues()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel removes the supervisors that have ended.
    while True:
        connection, _ = listener.accept()
        if _fork() == 0:
            break
        connection.close()
    listener.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with contextlib.suppress(FileNotFoundError, ProcessLookupError, ConnectionError):  # The launcher was killed.
        pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        launcher = _Process(pid)
        if launcher.fixed() != server.fixed():
            connection.send(b"0")
        elif child := _fork():
            _supervise(connection, child)
        else:
            _become(launcher, server, connection)
            random_values.renew()
            return
    os._exit(0)


def _main() -> None:
    code: object = None

    @atexit.register  # The first handler runs last, after all threads have ended.
    def end_without_freeing_modules() -> None:
        """Freeing them would copy the pages shared with the server, which costs more than most commands."""
        if isinstance(code, int):
            with contextlib.suppress(OSError, ValueError):  # Python's own exit handles unusable streams.
                sys.stdout.flush()
                sys.stderr.flush()
                os._exit(code)

    if "--late-threads" in sys.argv:
        _delay_threads()
    importlib.import_module("stretching").remember_results()
    long_timeouts = importlib.import_module("long_timeouts")
    del sys.path[0]  # This file's folder, whose modules would hide others.
    _load()
    _serve(socket.socket(fileno=int(sys.argv[1])))
    if long_timeouts.OPTION in sys.argv:
        sys.argv.remove(long_timeouts.OPTION)
        long_timeouts.make_patient()
    try:
        sys.modules["peerd"].main()
    except SystemExit as ending:
        code = ending.code
        raise


if __name__ == "__main__":
    _main()

"""A node works on a Python that was built against an old C library."""

import errno
import os
import re
import resource
from pathlib import Path

import pytest

from app import linux
from tests.support import made
from tests.support.certificates import certify
from tests.support.nodes import AtLeast, running_nodes, wait_until_agreed
from tests.support.origin import Origin, file

ROOT = Path(__file__).parents[2]

MISSING = ("memfd_create", "RWF_NOWAIT")
"""The names of `os` that a node needs and conda-forge's Python lacks."""

# These and their relatives, which glibc has gained since version 2.17.
_NEWER_NAMES = re.compile(
    r"\b(?:os|signal)\.(?:memfd_create|MFD_|RWF_|copy_file_range|getrandom|pidfd_|setns|statx)"
    r"|\bfcntl\.F_(?:OFD_|SEAL_|\w+_SEALS|\wETPIPE_SZ)"
)


def test_newer_names_are_used_in_one_module() -> None:
    sources = [*ROOT.glob("app/**/*.py"), *ROOT.glob("peerd_gossip/**/*.py")]
    users = [path for path in sources if _NEWER_NAMES.search(path.read_text(encoding="utf-8"))]
    assert users == [ROOT / "app" / "linux.py"]


def test_file_in_memory_uses_no_disk_and_is_not_inherited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(linux.memfd_create("chunk"), "r+b", buffering=0) as chunk:
        chunk.write(b"bytes")
        assert os.pread(chunk.fileno(), 9, 0) == b"bytes"
        assert str(Path(f"/proc/self/fd/{chunk.fileno()}").readlink()).startswith("/memfd:chunk")
        assert not os.get_inheritable(chunk.fileno())


def test_failure_to_open_a_file_in_memory_is_an_os_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
            linux.memfd_create("chunk")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.system
def test_nodes_with_serf_share_a_small_file_over_tls(
    tmp_path: Path, origin: Origin, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"import os\nfor name in {MISSING}:\n    vars(os).pop(name, None)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    trust = list(certify(tmp_path / "tls", {"node-1": "127.0.0.1", "node-2": "127.0.0.2"}).values())
    data = made.content("small", 5000)
    origin.at("/small", file(data, ETag='"1"'))
    with running_nodes(tmp_path, 2, trust=trust, membership="serf") as nodes:
        for node in nodes:
            wait_until_agreed(nodes)
            assert node.ask(f"/blobs/{origin.url}/small").body == data
        nodes[1].wait_for_metric("peerd_received_bytes_total", AtLeast(len(data)), source="peer")

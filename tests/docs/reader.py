"""Runs commands as a reader of the docs would type them."""

import os
import sys
from pathlib import Path

from tests.docs.markdown import ROOT
from tests.support.needs import installed, need_user_namespaces


def own_namespaces() -> list[str]:
    need_user_namespaces()
    installed("ip", "iproute2")
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    return ["unshare", *as_root, "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]


def reader_environ() -> dict[str, str]:
    """Environment variables without options for peerd, and with this interpreter's commands and modules."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PEERD_")}
    return environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
    }

"""Runs the commands of peerd with a hub's token."""

import os
import subprocess

from tests.support.forked import forked_peerd
from tests.support.nodes import Node


def peerd(node: Node, *arguments: str, token: str = "") -> subprocess.CompletedProcess[str]:
    program = forked_peerd()
    command = [program, *arguments, "--node", f"http://{node.netloc}", "--json"]
    environment = {**os.environ, "HF_TOKEN": token, "HF_TOKEN_PATH": os.devnull}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

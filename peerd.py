"""The entry point of the `peerd` command.

peerd's package is called `app`, as are those of many other projects. Python would import the first one on PYTHONPATH,
so the command starts in this module, whose name is unique, and imports the `app` next to it.
"""

import importlib
import os
import signal
import sys
from pathlib import Path


def main() -> None:
    """Run the command line."""
    if os.getpid() == 1:
        # Linux drops a signal for the first process of a container unless it has a handler, and imports take seconds.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))
    # Only for this import: it fixes the folder of all modules of `app`, and other packages keep their usual order.
    sys.path.insert(0, str(Path(__file__).parent))
    importlib.import_module("app")
    del sys.path[0]
    importlib.import_module("app.cli").main()

"""The `peerd` command as process 1 of a container, for which Linux drops signals without a handler."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.needs import installed, need_root

pytestmark = pytest.mark.system

SLOW_IMPORT = "import os, signal, time\nos.kill(1, signal.SIGTERM)\ntime.sleep(5)\nraise SystemExit('still running')\n"


def test_sigterm_during_the_imports_ends_it(tmp_path: Path) -> None:
    need_root()
    installed("unshare", "util-linux")
    shutil.copy(Path(__file__).parents[2] / "peerd.py", tmp_path)
    (tmp_path / "app.py").write_text(f"import os\nassert os.getpid() == 1\n{SLOW_IMPORT}")
    command = ["unshare", "--pid", "--fork", "--kill-child", sys.executable, "-c", "import peerd; peerd.main()"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60)
    assert (run.returncode, run.stderr) == (143, "")

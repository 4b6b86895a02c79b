#!/usr/bin/env python3
"""Copy the dashboard and the alerts into the chart, because Helm reads no file outside it.

`--check` changes nothing, and exits with 1 if a copy is out of date.
"""

import shutil
import sys
from pathlib import Path

DEPLOY = Path(__file__).resolve().parent.parent / "deploy"
ORIGINALS = {
    DEPLOY / "helm/files/dashboard.json": DEPLOY / "compose/grafana/dashboards/peerd.json",
    DEPLOY / "helm/files/alerts.yaml": DEPLOY / "prometheus/alerts.yaml",
}


def main() -> int:
    """Write or check the copies."""
    stale = [copy for copy, original in ORIGINALS.items() if copy.read_bytes() != original.read_bytes()]
    if sys.argv[1:] == ["--check"]:
        for copy in stale:
            print(f"{copy.relative_to(DEPLOY.parent)} is out of date; run: make generate", file=sys.stderr)
        return bool(stale)
    for copy in stale:
        shutil.copyfile(ORIGINALS[copy], copy)
    return 0


if __name__ == "__main__":
    sys.exit(main())

#!/bin/sh
# slim_environment.sh SITE-PACKAGES: removes from the image's Python packages what neither peerd nor the chart's Jobs use.
# `rm` fails if a new version of a package has moved something.
set -eu
cd "$1"
python=../../../bin/python

# remove FOLDER [DISTRIBUTION]
remove() { rm -r "$1" "${2:-$1}"-*.dist-info; }

# The asynchronous twin of the Kubernetes client, and the packages that only it needs.
rm -r kubernetes/aio attr
for package in aiohttp aiohttp_retry aiosignal attrs frozenlist multidict propcache yarl; do remove $package; done
# rich needs these for source code and Markdown, and cffi to build modules. Time zones come from the system.
for package in pygments mdurl pycparser tzdata; do remove $package; done
remove markdown_it markdown_it_py

# The client loads each group of the API at its first use. deploy/helm/files/uninstall.py uses two.
$python - <<'END'
import sys
from pathlib import Path

from kubernetes.client import AppsV1Api, CoreV1Api

for package in ("api", "models"):
    for file in Path("kubernetes/client", package).glob("[!_]*.py"):
        if f"kubernetes.client.{package}.{file.stem}" not in sys.modules:
            file.unlink()
END

# Debug information, and the sources of all modules. Python needs only the compiled form.
find . -name '*.so' -exec strip --strip-unneeded {} +
find . -name __pycache__ -prune -exec rm -r {} +
$python -B -m compileall -q -b "$PWD"
find . -type f -regextype posix-extended -regex '.*\.(py|pyi|c|h|pyx|pxd|pxi)' -delete

#!/bin/sh
# slim_environment.sh SITE-PACKAGES: removes from the image's Python packages what neither peerd nor the chart's Jobs use.
# `rm` fails if a new version of a package has moved something.
set -eu
cd "$1"

# The asynchronous twin of the Kubernetes client, and the packages that only it needs.
rm -r kubernetes/aio
for package in aiohttp aiohttp_retry aiosignal frozenlist multidict propcache yarl; do
    rm -r "$package" "$package"-*.dist-info
done
# The client loads each group of the API at its first use. deploy/helm/files/uninstall.py uses two stable ones.
find kubernetes/client/api -type f ! -name '__init__.*' ! -name 'core_v1_api.*' ! -name 'apps_v1_api.*' -delete
find kubernetes/client/models -type f \( -name 'v[0-9]alpha*' -o -name 'v[0-9]beta*' \) -delete
# Debug information and the sources of compiled modules.
find . -name '*.so' -exec strip --strip-unneeded {} +
find . -type f \( -name '*.c' -o -name '*.h' -o -name '*.pyx' -o -name '*.pxd' -o -name '*.pxi' \) -delete

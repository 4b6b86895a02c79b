#!/bin/sh
# check_versions.sh UV RESOLUTION...: tests the versions that pyproject.toml allows. `make check-versions` runs it.
#
# A RESOLUTION is `lowest-direct`, for the oldest allowed dependencies, or `highest`. Each gets an environment in build/, whose node
# shares blobs with that of .venv, and in which the tests of the code that calls libraries run.
set -eu
cd "$(dirname "$0")/.."
uv=$1
shift

: "${VERSION_TESTS:=tests/api/test_routes.py tests/cli/test_help.py tests/cli/test_settings.py
    tests/containerd/test_hosts_toml.py tests/gossip/integration/test_tls_nodes.py tests/kubernetes/test_api.py
    tests/server/test_disconnects.py tests/server/test_rejections.py tests/server/test_request_bodies.py
    tests/upstream/test_control.py tests/upstream/test_trust.py}"

check() {
    folder=build/versions/$1
    "$uv" venv --quiet --clear --python .venv/bin/python "$folder" &&
        "$uv" pip compile --quiet --python "$folder" --resolution "$1" --only-binary :all: pyproject.toml \
            >"$folder/versions.txt" &&
        "$uv" pip install --quiet --python "$folder" --requirement "$folder/versions.txt" --editable . \
            hypothesis kubernetes-validate pytest pytest-asyncio pytest-timeout pytest-xdist &&
        scripts/check_sharing.sh "$folder/bin/peerd" .venv/bin/peerd || return 1
    # Libraries of different ages deprecate each other's names.
    # shellcheck disable=SC2086 # a list of arguments
    "$folder/bin/python" -m pytest --quiet --tier unit -W ignore::DeprecationWarning $VERSION_TESTS
}

failed=
for version in "$@"; do
    echo "==> $version"
    check "$version" || failed="$failed $version"
done
[ -z "$failed" ] || { echo "$0: failed:$failed. The versions are in build/versions/*/versions.txt" >&2 && exit 1; }
